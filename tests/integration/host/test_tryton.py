"""What only the hand-written CRM is taken through. The suite `app` has the ordinary events."""

import signal
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection

import pytest

from tests.integration.host.example_crm import ExampleCrm
from tests.integration.install.cluster import VIP, status
from tests.integration.postgresql.tryton import ApiError
from tests.lab import netns
from tests.soak.background import repeating
from tests.soak.crm import WEB_VIP

pytestmark = pytest.mark.nightly

CONFIG, CERTIFICATE = "/etc/hamgr/hamgr.toml", "/etc/tryton/web.pem"
WAITING_USERS = 60
"""More than the threads of all servers."""
OUTAGE_S = 55
"""Longer than it takes the check of a server without a free thread to fail."""
SILENT_DATABASE = (
    "add table outage; add chain outage entry { type filter hook input priority 0; }; "
    f"add rule outage entry ip daddr {VIP} tcp dport 5432 drop"
)


def test_servers_recover_from_a_long_database_outage(crm: ExampleCrm) -> None:
    node, api = crm.nodes[0], crm.api()

    def read() -> None:
        with suppress(ApiError):
            api.references()

    with crm.judged(), ExitStack() as waiting:
        crm.site.each(lambda each: each.run(f"nft '{SILENT_DATABASE}'"))
        try:
            node.signal(node.processes("gunicorn"), signal.SIGKILL)
            for _ in range(WAITING_USERS):
                waiting.enter_context(repeating(read, 10))
            time.sleep(OUTAGE_S)
            assert status(node)["health"] == "failed"
        finally:
            crm.site.each(lambda each: each.run("nft delete table outage"))


def test_https_can_be_turned_on_and_off(crm: ExampleCrm) -> None:
    node = crm.nodes[0]
    pem = node.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 300 "
        "-subj /CN=crm -addext subjectAltName=DNS:crm -keyout key -out web.crt; cat web.crt key"
    )
    for each in crm.nodes:
        each.write(CERTIFICATE, pem, 0o600)
        each.write("/etc/tryton/ca.pem", node.read("web.crt"), 0o644)
    proxy = f'"0.0.0.0:443"\nredirect_port = 80\ncert_file = "{CERTIFICATE}"'
    check = f'host = "crm"\nca_file = "/etc/tryton/ca.pem"\nhttp = "https://{WEB_VIP}'
    text = node.read(CONFIG).replace('"0.0.0.0:80"', proxy)
    node.write(CONFIG, text.replace(f'http = "http://{WEB_VIP}', check))
    node.run("hamgr config apply --yes")  # Its trial needs the check to succeed over HTTPS.
    try:
        with netns.entered(crm.site.switch), closing(HTTPConnection(WEB_VIP, timeout=30)) as plain:
            plain.request("GET", "/")
            assert plain.getresponse().headers["Location"] == f"https://{WEB_VIP}/"
    finally:
        node.run("hamgr config rollback --yes")
    crm.api()
