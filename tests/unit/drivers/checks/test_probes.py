"""TCP, HTTP and command checks against real servers and processes."""

import asyncio
import socket
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hamgr.drivers.checks.probes import ProbeHandler
from hamgr.drivers.checks.sampler import CheckSampler, probe_of
from hamgr.drivers.checks.settings import Check, CheckSample
from hamgr.options.values import Command, TimeSpan
from tests.support import certificates

pytestmark = pytest.mark.quick


LONG, SHORT = TimeSpan.parse("60s"), TimeSpan.parse("300ms")


class Pages(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:4]), "\x1b[2J" * 9000 if "long" in self.path else None)
        self.end_headers()
        self.wfile.write(f"{self.headers['Authorization']} ".encode())
        self.wfile.write(f"host={self.headers['Host']} path={self.path}".encode())

    def log_message(self, *arguments):
        pass


@contextmanager
def serving(context=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), Pages) as server:
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def passes(timeout=LONG, **keys) -> bool:
    sample = asyncio.run(ProbeHandler(print).sample(probe_of(Check(timeout=timeout, **keys), "n1")))
    assert sample.latency_s is not None
    return not sample.error


@pytest.mark.parametrize(
    ("path", "keys", "expected"),
    [
        ("204", {}, True),
        ("302", {}, False),
        ("503", {}, False),
        ("503", {"status": (200, 503)}, True),
        ("200", {"status": (204,)}, False),
        ("200?full=1", {"body": r"path=/200\?full=1$"}, True),
        ("200", {"body": "ready"}, False),
        ("200", {"host": "www.example.com", "body": "host=www.example.com "}, True),
    ],
)
def test_http_status_and_body(path, keys, expected):
    with serving() as server:
        assert passes(http=f"http://{server}/{path}", **keys) is expected


def test_the_servers_text_in_an_error_is_short_and_printable():
    with serving() as server:
        probe = probe_of(Check(timeout=LONG, http=f"http://{server}/500?long"), "n1")
        error = asyncio.run(ProbeHandler(print).sample(probe)).error
    assert "500" in error and len(error) < 300 and error.isprintable()


def test_https_verifies_the_ca_and_the_name(tmp_path):
    certificates.make_ca(tmp_path)
    certificates.sign(tmp_path, "server", ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    ca_file = str(tmp_path / f"{certificates.CA}.pem")
    with serving(context) as server:
        url = f"https://{server}/200"
        assert passes(http=url, ca_file=ca_file)
        assert passes(http=url, verify=False)
        assert not passes(http=url)
        assert not passes(http=url, ca_file=ca_file, host="other.example.com")
        assert not passes(http=url, ca_file=str(tmp_path / "missing.pem"))


def test_a_port_that_accepts_but_never_answers_passes_only_tcp():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = f"127.0.0.1:{listener.getsockname()[1]}"
        assert passes(tcp=server)
        assert not passes(SHORT, http=f"http://{server}/")
    assert not passes(tcp=server)


def test_commands_and_the_worker_return_samples():
    async def sample_all(server) -> list[CheckSample]:
        sampler = CheckSampler("n1")
        checks = (
            Check(tcp=server, timeout=LONG),
            Check(command=Command(("/bin/sh", "-c", 'test "$NAME" = x')), timeout=LONG),
            Check(command=Command(("/bin/false",)), timeout=LONG),
            Check(command=Command(("/bin/sleep", "60")), timeout=SHORT),
            Check(command=Command(("/nonexistent",)), timeout=LONG),
        )
        try:
            return await asyncio.gather(*(sampler.sample(check, {"NAME": "x"}) for check in checks))
        finally:
            await sampler.close()

    with serving() as server:
        samples = asyncio.run(sample_all(server))
    assert [not sample.error for sample in samples] == [True, True, False, False, False]
    assert None not in [sample.latency_s for sample in samples]


def test_error_names_only_the_host():
    with serving() as server:
        check = Check(http=f"http://{server}/503/PATHSECRET?key=QUERYSECRET", timeout=LONG)
        error = asyncio.run(ProbeHandler(print).sample(probe_of(check, "n1"))).error
    assert server in error and "SECRET" not in error


def test_credential_comes_from_a_file(tmp_path):
    file = tmp_path / "secret"
    keys = {"secret_file": str(file)}
    with serving() as server:
        probe = probe_of(Check(http=f"http://{server}/200", **keys), "n1")
        missing = asyncio.run(ProbeHandler(print).sample(probe))
        assert missing.error and missing.latency_s is None, "a restart would not help"
        file.write_text("Bearer a&b\n")
        file.chmod(0o600)
        assert passes(http=f"http://{server}/200", body="^Bearer a&b ", **keys)
        assert passes(
            http=f"http://{server}/200?k={{secret}}", body="^None .*=Bearer%20a%26b$", **keys
        )
