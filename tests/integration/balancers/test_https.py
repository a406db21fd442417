"""What browsers and ACME servers get from HAProxy, and the renewal of its certificate."""

import gzip
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPSConnection

import pytest
from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.app import renewal
from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.node import acme
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.drivers.balancer import https
from hamgr.drivers.balancer.settings import ProxySettings
from tests.integration.balancers import queue_site as queue
from tests.integration.balancers.support import free_port, process
from tests.integration.field.support import wait_until
from tests.support.acme import running_pebble
from tests.support.named_application import DAY, HOST, application

pytestmark = pytest.mark.affected

TEXT = b"a { color: red }\n" * 5000
COOKIES = ["a=secure; Expires=Wed, 01 Jan 2031 00:00:00 GMT", "b=1; secure; Path=/"]


class Pages(queue.Application):
    def _serve(self, request):
        if not request.path.startswith("/text/"):
            super()._serve(request)
            return
        request.protocol_version = "HTTP/1.1"
        request.send_response(200)
        request.send_header("Content-Type", request.path[1:])
        request.send_header("Content-Length", str(len(TEXT)))
        for cookie in COOKIES:
            request.send_header("Set-Cookie", cookie)
        request.end_headers()
        request.wfile.write(TEXT)


class Site:
    def __init__(self, stack, directory):
        self.stack, self.directory = stack, directory
        self.app = Pages(stack)
        self.secrets = with_certificate(application(), AppSecrets(), renew=False)
        self.file, self.thumbprint = directory / "site.pem", directory / "thumbprint"
        self.file.write_text(self.secrets.certificate)
        self.http_port = free_port()

    def start(self, **keys):
        self.thumbprint.write_text(acme.thumbprint(self.secrets))
        self.proxy = queue.Proxy(
            self.app,
            cert_file=str(self.file),
            redirect_port=self.http_port,
            acme_thumbprint_file=str(self.thumbprint),
            **keys,
        )
        self.url = f"https://127.0.0.1:{self.proxy.port}"

    def connect(self, authority="", ciphers=""):
        context = ssl.create_default_context(cadata=authority or self.secrets.authority)
        if ciphers:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(ciphers)
        connection = HTTPSConnection(HOST, context=context)
        plain = socket.create_connection(("127.0.0.1", self.proxy.port), 30, (queue.VISITOR, 0))
        connection.sock = context.wrap_socket(plain, server_hostname=HOST)
        connection.auto_open = 0
        return self.stack.enter_context(closing(connection))

    def serve(self, certificate):
        haproxy = self.proxy.haproxy
        (haproxy.directory / "loaded").write_text(haproxy.render(()))
        self.file.write_text(certificate)
        haproxy.configure(self.proxy.pool)

    def reload(self):
        """Do what a drain does, and wait until the former process has no connection left."""
        haproxy, former = self.proxy.haproxy, self.proxy.process
        argv = haproxy.command("-f", haproxy.config_file, "-x", haproxy.directory / "api.sock")
        self.proxy.process = self.stack.enter_context(process([*argv, "-sf", str(former.pid)]))
        former.wait(30)

    def pebble(self):
        server = running_pebble(self.directory, self.http_port, 90 * 86400)
        return self.stack.enter_context(server)

    def renewed(self, app, secrets, later=0 * DAY, **options):
        file = self.directory / "order.json"
        return renewal.renewed(app, secrets, file, datetime.now(UTC) + later, **options)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def get(connection, path="/"):
    connection.request("GET", path, headers={"Accept-Encoding": "gzip"})
    response = connection.getresponse()
    assert response.status == 200
    return response.headers, response.read()


def ordering_from(pebble, keys=""):
    server = f'server = "{pebble.url}", ca_file = "{pebble.ca_file}"'
    return application(f'certificate = "acme"\nacme = {{ email = "a@b.org", {server}{keys} }}')


def test_browser_gets_modern_defaults(site):
    site.start(http2=True)
    headers, body = get(site.connect(), "/text/css")
    assert gzip.decompress(body) == TEXT
    assert headers.get_all("Set-Cookie") == [f"{COOKIES[0]}; Secure", COOKIES[1]]
    assert get(site.connect(ciphers="AESGCM"), "/text/html")[1] == TEXT
    with pytest.raises(ssl.SSLError):
        site.connect(ciphers="ALL:!AESGCM:!CHACHA20")
    upload = ["curl", "-sk", "--noproxy", "*", "--data-binary", "@-", "-w", "%{http_version}"]
    assert subprocess.check_output([*upload, site.url], input=50 * TEXT) == 50 * TEXT + b"2"


def test_http2_needs_consent_because_a_move_could_fail_a_post(site):
    site.start()
    argv = ["curl", "-sk", "--noproxy", "*", "--http2", "-w", "%{http_version}", site.url]
    assert subprocess.check_output(argv) == b"1.1"


@pytest.mark.parametrize("is_public", [False, True])
def test_hsts_needs_a_public_authority(site, monkeypatch, is_public):
    monkeypatch.setattr(ProxySettings, "ports", (443,))
    if is_public:
        monkeypatch.setattr(https, "PUBLIC_AUTHORITIES", site.directory)
        (site.directory / "public.crt").write_text(site.secrets.authority)
    site.start()
    assert ("Strict-Transport-Security" in get(site.connect())[0]) == is_public


def test_streams_of_one_client_leave_room_for_others(site):
    site.start(max_connections=100, http2=True)
    with process(["h2load", "-n300", "-c3", "-m100", f"{site.url}/slow"]):
        site.app.wait_running(queue.CAPACITY - 1)
        site.proxy.wait_queued(50 - (queue.CAPACITY - 1))
        get(site.connect())
    site.proxy.wait_queued(0)
    assert site.app.peak == queue.WORKERS


def test_drain_ends_http2_connections_and_each_request_runs_once(site):
    site.start(http2=True)
    argv = ["curl", "-fsSk", "--noproxy", "*", "--fail-early", "--parallel", "--parallel-max", "4"]
    with process([*argv, "-d", "", f"{site.url}/[1-1000000]"]) as client:
        for _ in range(3):
            goal = len(site.app.paths) + 30
            wait_until(lambda goal=goal: len(site.app.paths) > goal or client.poll(), "requests")
            site.proxy.haproxy.set_closing(True)
            site.reload()
        assert client.poll() is None
    paths = [*site.app.paths]
    assert len({*paths}) == len(paths)


def test_certificate_is_obtained_and_renewed_while_a_connection_stays_open(site):
    site.start()
    pebble = site.pebble()
    app, secrets = ordering_from(pebble), site.secrets
    served = set()
    for later in (0 * DAY, 61 * DAY, 61 * DAY):
        former, secrets = secrets, site.renewed(app, secrets, later)
        assert site.renewed(app, site.secrets) == secrets != former, "an unstored one is reused"
        get(kept := site.connect(pebble.root) if served else site.connect())
        site.serve(secrets.certificate)
        get(kept)
        served.add(site.connect(pebble.root).sock.getpeercert(binary_form=True))
        assert site.renewed(app, secrets, 59 * DAY) == secrets
    assert len(served) == 3
    with closing(HTTPConnection("127.0.0.1", site.http_port)) as plain:
        plain.request("GET", "/.well-known/acme-challenge/<script>")
        assert plain.getresponse().status == 308


def test_failed_order_is_repeated_after_growing_pauses(site):
    app = ordering_from(site.pebble())
    for pauses in (0, 1):
        with pytest.raises(AppError, match="refused"):
            site.renewed(app, site.secrets, pauses * renewal.FIRST_PAUSE)
    site.start()
    with pytest.raises(AppError):
        site.renewed(app, site.secrets, 2.5 * renewal.FIRST_PAUSE)
    assert site.renewed(app, site.secrets, 3 * renewal.FIRST_PAUSE).acme_server
    stranger = AppSecrets()
    with pytest.raises(AppError, match="unauthorized"):
        site.renewed(app, stranger)


def test_dns_challenge_needs_no_reachable_proxy(site):
    pebble = site.pebble()
    hook = site.directory / "hook"
    record = r"{\"host\": \"$2\", \"value\": \"$3\"}"
    hook.write_text(f'#!/bin/sh\ncurl -s -d "{record}" http://{pebble.dns_api}/set-txt\n')
    hook.chmod(0o700)
    keys = f', dns = "exec", resolver = "{pebble.resolver}", check_propagation = false'
    app = ordering_from(pebble, f'{keys}, environment_file = "/absent/dns"')
    variables = f"# Provider\nEXEC_PATH='{hook}'\nEXEC_POLLING_INTERVAL=1\n"
    secrets = site.renewed(app, replace(site.secrets, copies={"/absent/dns": variables}))
    assert certificates.validity(secrets.certificate).end < datetime.now(UTC) + 91 * DAY
