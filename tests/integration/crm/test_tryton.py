"""The users of the Tryton example lose no request, login, file or job."""

from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.integration.crm.browsers import TrytonUser
from tests.integration.crm.clients import TrytonClient
from tests.integration.crm.scenarios import Scenarios
from tests.integration.crm.sites import TrytonSite
from tests.integration.install.cluster import VIP, status
from tests.integration.install.nodes import wait_for
from tests.integration.postgresql.users import failures, working_users
from tests.soak.crm import WEB_VIP

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

CONFIG, CERTIFICATE = "/etc/hamgr/hamgr.toml", "/etc/tryton/web.pem"
REJECT_DATABASE = (
    "add table outage; add chain outage out { type filter hook output priority 0; }; "
    f"add rule outage out ip daddr {VIP} tcp dport 5432 reject with tcp reset"
)


class TestTryton(Scenarios):
    site_type, user_type, client_type = TrytonSite, TrytonUser, TrytonClient

    def test_switchovers_and_a_reboot_fail_no_request(self, crm: TrytonSite) -> None:
        node = next(each for each in crm.nodes if each not in (crm.holder(), crm.users_node()))
        with working_users(crm.site.switch, WEB_VIP) as users, users.observed() as requests:
            crm.gather(node)
            with closing(HTTPConnection(WEB_VIP, timeout=30)) as idle:
                idle.request("GET", "/")
                idle.getresponse().read()
                node.reboot()
                assert idle.sock.recv(1) == b"", "the drain closes an idle connection"
            crm.wait_healthy()
        assert failures(requests) == []
        assert not users.lost(crm.api())

    def test_standby_removes_a_node_that_cannot_reach_the_database(self, crm: TrytonSite) -> None:
        node, api = crm.others(crm.holder())[0], crm.api()
        node.run(f"nft '{REJECT_DATABASE}'")
        try:
            wait_for(lambda: f"tryton/pooler/{node}" in str(status(node)["problems"]), "a problem")
            node.run(f"hamgr standby {node} --yes")
            for _ in range(9):
                api.references()
        finally:
            node.run(f"nft delete table outage; hamgr resume {node}")

    def test_https_can_be_turned_on_and_off(self, crm: TrytonSite) -> None:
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
        node.run("hamgr config apply --yes")
        assert node.run(f"curl -fskL -o page -w '%{{remote_port}}' http://{WEB_VIP}/") == "443"
        node.run("hamgr config rollback --yes")
        crm.api()
