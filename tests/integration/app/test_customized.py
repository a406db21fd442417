"""Whatever worked on a customized single server keeps working under hamgr, and after it.

The stages of a product run in order. On a kept site, each can be selected by itself:

    python -m tests.integration.app.harness SITE odoo --nodes 1 --machines 3 --no-install
    HAMGR_SITE=SITE pytest tests/integration/app/test_customized.py -k "odoo and stage1"

Stages 2 and 4 can be left out. Stage 4 needs three machines, and stage 5 two.
"""

import json
import re
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace

import pytest

from tests.integration.app import mail_server
from tests.integration.app.adoption import Adoption
from tests.integration.app.customized import (
    CRON_COMMAND,
    CUSTOMIZED,
    MAIL_PASSWORD,
    OFFICE,
    REGION,
    CustomizedOdoo,
    CustomizedServer,
    CustomizedWordpress,
    ReportingLogin,
)
from tests.integration.app.harness import INSTALL_S, SITE_AUTHORITY, AppCluster, fresh_machines
from tests.integration.app.leaving import leave
from tests.integration.app.real_browser import logged_in
from tests.integration.app.single_servers import HOST, PASSWORD, PEM
from tests.integration.app.users import ERRORS, Browser, Session
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, Site, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

VIP = "10.0.0.100"


@dataclass
class Company:
    """The users of one customized server."""

    site: Site
    old: CustomizedServer

    def adopt(self, options: str) -> str:
        product = self.old.product
        return (
            f"hamgr app adopt {product.profile} --yes --hostname {HOST} --certificate {PEM} "
            f"{product.options} {self.old.adoption_options} {options}"
        )

    def query(self, address: str, login: ReportingLogin, sql: str) -> str:
        """Return the rows or the error."""
        argv = self.site.client_command(*self.old.reporting_client(address, login), sql)
        result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
        return (result.stderr if result.returncode else result.stdout).strip()

    def work(self, address: str, login: ReportingLogin) -> None:
        """Do the users' tasks, which have the same results at each stage."""
        old = self.old
        authority = self.site.nodes[-1].read(SITE_AUTHORITY)
        assert authority
        with closing(Browser(self.site.switch, address, HOST, authority)) as browser:
            session = wait_for(lambda: self._log_in(browser), "a login")
            has_job_run = session.start_job()
            record, region = old.create_record(session)
            assert region == REGION
            assert old.print_record(browser, record).decode().strip() == f"Region: {REGION}"
            self._upload(session)
            self._send_mail(session, browser)
            with pytest.raises(OSError, match="HTTP status 403"):
                browser.request(old.restricted_path)
            if isinstance(old, CustomizedWordpress):
                with pytest.raises(OSError, match="HTTP status 410"):
                    browser.request("/old-shop")
            wait_for(lambda: self.query(address, login, "SELECT 1") == "1", "the reporting login")
            assert self.query(address, login, f"{old.region_query} {record}") == REGION
            assert "denied" in self.query(address, login, old.deletion)
            wait_for(has_job_run, "the background job")

    def assert_tuned(self, address: str, login: ReportingLogin) -> None:
        query, value = self.old.tuning
        assert self.query(address, login, query) == value

    def _log_in(self, browser: Browser) -> Session | None:
        with suppress(*ERRORS):
            return self.old.product.log_in(browser, PASSWORD)
        return None

    def _upload(self, session: Session) -> None:
        """Upload a file, and read it and those of the earlier stages."""
        file = self.site.directory / "uploads.json"
        uploads = json.loads(file.read_text()) if file.exists() else {}
        text = f"an offer with the number {secrets.token_hex(8)}\n"
        uploads[session.upload(text.encode())] = text
        file.write_text(json.dumps(uploads))
        assert {name: session.download(name).decode() for name in uploads} == uploads

    def _send_mail(self, session: Session, browser: Browser) -> None:
        subject = secrets.token_hex(8)
        with mail_server.receiving(self.site.switch) as received:
            self.old.send_mail(session, browser, subject)
        assert {each.password for each in received if subject in each.text} == {MAIL_PASSWORD}


@pytest.fixture(scope="module", params=CUSTOMIZED)
def old(request: pytest.FixtureRequest) -> CustomizedServer:
    return CUSTOMIZED[request.param]


@pytest.fixture(scope="module")
def cluster(old: CustomizedServer) -> Iterator[AppCluster]:
    with fresh_machines(old.product, 3) as machines:
        Adoption(machines.app, old).start_single_server()
        yield machines


@pytest.fixture
def company(cluster: AppCluster, old: CustomizedServer) -> Company:
    return Company(cluster.site, old)


def reporting_login(node: Node) -> ReportingLogin:
    output = node.run(f"hamgr app reporting --yes --from {CLIENT_ADDRESS}", INSTALL_S)
    values = dict(re.findall(r"(?m)^  (\w+): (\S+)$", output))
    return ReportingLogin(values["port"], values["user"], values["password"])


def test_stage1_single_server_works_and_has_a_complete_plan(company: Company) -> None:
    n1, old = company.site["n1"], company.old
    company.work(n1.address, old.own_login)
    company.assert_tuned(n1.address, old.own_login)
    before = n1.read("/etc/hamgr/hamgr.toml")
    plan = n1.run(company.adopt("--dry-run"))
    print(plan)  # noqa: T201 - pytest shows this only for a failed test
    carried, _, lost = plan.partition("\nnot carried over:")
    assert old.own_option in carried
    assert CRON_COMMAND in lost and OFFICE in lost and old.own_login.user in lost
    assert "\n  comparison:" not in lost
    assert MAIL_PASSWORD not in plan and PASSWORD not in plan
    assert n1.read("/etc/hamgr/hamgr.toml") == before


def test_stage2_lack_of_consent_or_of_a_module_stops_the_cutover(company: Company) -> None:
    n1, old = company.site["n1"], company.old
    refused = n1.attempt(company.adopt("--accept web-server"), INSTALL_S)
    assert refused.returncode == 1 and re.search(r"--accept \S*cron", refused.stderr), refused
    n1.run(f"mv {old.module} /var/tmp/module")
    try:
        refused = n1.attempt(company.adopt("--accept all"), INSTALL_S)
    finally:
        n1.run(f"mv /var/tmp/module {old.module}")
    assert refused.returncode == 1 and "regions" in refused.stderr, refused
    n1.run(f"systemctl is-active {old.unit}")


def test_stage2_trial_leaves_the_users_on_the_old_server(company: Company) -> None:
    n1 = company.site["n1"]
    path = "/web/login" if isinstance(company.old, CustomizedOdoo) else "/wp-login.php"
    visit = (
        f"curl -fs -o /run/tried --cacert {SITE_AUTHORITY} --connect-to ::127.0.0.1:7518 "
        f"https://{HOST}{path}"
    )
    # The trial ends with the command's input. `test` ends the loop after a failed command.
    n1.run(
        f"rm -f /run/tried /run/ended; until {visit} || test -e /run/ended; do sleep 1; done | "
        f"(trap 'touch /run/ended' EXIT; {company.adopt('--accept all --try')})",
        INSTALL_S,
    )
    n1.run(f"grep -q password /run/tried; systemctl is-active {company.old.unit}")


def test_stage3_adopted_on_one_node(company: Company) -> None:
    n1 = company.site["n1"]
    print(n1.run(company.adopt("--accept all"), INSTALL_S))  # noqa: T201
    n1.run("rm -f /etc/cron.d/blog")
    login = reporting_login(n1)
    company.work(n1.address, login)
    company.assert_tuned(n1.address, login)
    if isinstance(company.old, CustomizedOdoo):
        query = "SELECT rolsuper FROM pg_roles WHERE rolname = 'odoo'"
        assert company.query(n1.address, login, query) == "f"


def test_stage4_grown_and_first_node_destroyed(company: Company, cluster: AppCluster) -> None:
    n1, n2, n3 = company.site.nodes
    login = reporting_login(n1)
    growth = f"hamgr node add n2={n2.address} n3={n3.address} --vip {VIP}/24 --yes"
    print(n1.run(growth, INSTALL_S))  # noqa: T201
    cluster.wait_healthy()
    app = replace(cluster.app, vip=VIP)
    with logged_in(app) as user:
        reference = secrets.token_hex(6)
        app.log_in().write(reference)
        company.site.discard(n1)
        user.assert_sees(reference)
    company.work(VIP, login)
    company.assert_tuned(VIP, login)


def test_stage5_after_leaving(company: Company) -> None:
    node = company.site.nodes[0]
    leave(node)
    node = company.site[node.name]
    company.old.admit_reporting(node)
    company.work(node.address, company.old.own_login)
