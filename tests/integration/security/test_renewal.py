"""Short-lived certificates renew twice while users work, once with a node down.

The tests shorten the timer's period, and start the application's job more often than its schedule
does. Both decide by themselves whether a renewal is due.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hamgr.admin.provision import files, zookeeper
from tests.integration.app import users
from tests.integration.app.harness import SITE_AUTHORITY, App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.install.cluster import status
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.support.acme import running_pebble

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

LIFETIME_S = 240
PYTHON = "/usr/lib/hamgr/current/bin/python3"
JOB = "hamgr job run crm-db/certificate"
USERS_FILE = "/etc/hamgr/apps/crm/certificate.pem"
UNIT = "/etc/systemd/system/hamgr-certificate"
MEMBER_FILES = "$(find /run -xdev -name member.pem)"
SHORTEN_NODE = f"""
from datetime import timedelta
from pathlib import Path
from hamgr.admin.provision import files, host, node
changes = files.Changes(Path("/"))
config = node.in_use(changes)
name = host.local_node(config, None)
node.renew(changes, name, config, timedelta(seconds={LIFETIME_S}))
list(changes.write())
assert host.restart_server(config, host.zookeeper.server_id(config, name))
"""
SHORTEN_USERS = f"""
from datetime import timedelta
from hamgr.app.drafts import certificate, changes
from hamgr.app.node.applied import RUN_DIR, read_application
_, app, before = read_application("crm")
after = certificate._with_issued(app, app.hostname, before, timedelta(seconds={LIFETIME_S}))
assert changes.AppChanges(RUN_DIR, 120, print).store_certificate(app, before, after)
"""


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        cluster.app.install()
        yield cluster.app


@pytest.fixture
def app(installed: App) -> Iterator[App]:
    site = installed.cluster.site
    site.heal()
    installed.cluster.wait_healthy()
    yield installed
    print(installed.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
    site.heal()
    site.nodes[0].run(f"rm -f {SITE_AUTHORITY}")
    for command in (
        "sed -i '/^certificate = /d' /etc/hamgr/hamgr.toml; hamgr config apply --yes",
        installed.configure_command("--renew-certificate"),
        JOB,
    ):
        wait_for(lambda c=command: not site.nodes[0].attempt(c, 300).returncode, command, 600)


def run_python(node: Node, script: str) -> None:
    node.write("script.py", script)
    node.run(f"{PYTHON} -I script.py", 300)


def renew_twice(app: App, versions: Callable[[Node], list[str]]) -> None:
    """Wait until the users' certificate and all `versions` have changed, twice."""
    site, browser = app.cluster.site, app.browser()

    def observe() -> list[object]:
        site.nodes[0].attempt(JOB)
        running = [node for node in site.nodes if node.is_on]
        return [browser.certificate(), *(each for node in running for each in versions(node))]

    def await_renewal() -> None:
        before = {"", *observe()}
        # A database member's certificate is due when its first line is not that of this year.
        for node in filter(lambda each: each.is_on, site.nodes):
            node.run(f"sed -i '1s/:.*/: last year/' {MEMBER_FILES}")
        wait_for(lambda: before.isdisjoint(observe()), "the renewals", 2 * LIFETIME_S)

    with users.working([app.log_in() for _ in range(users.COUNT)]) as staff:
        await_renewal()
        absent = site.nodes[-1]
        absent.run("systemctl stop hamgr; sync", 300)
        absent.attempt("systemctl poweroff")
        wait_for(lambda: not absent.is_on, "the shutdown")
        await_renewal()
    staff.assert_no_failure()
    staff.assert_nothing_lost()
    site.heal()

    def has_caught_up() -> bool:
        return absent.read(USERS_FILE) == site.nodes[0].read(USERS_FILE)

    wait_for(has_caught_up, "the certificate on the returning node", LIFETIME_S)


def test_certificates_that_hamgr_issues(app: App) -> None:
    def versions(node: Node) -> list[str]:
        paths = (files.NODE_IDENTITY, zookeeper.KEY_STORE, MEMBER_FILES)
        return [node.attempt(f"tail -qn3 {path} /dev/null").stdout for path in paths]

    site = app.cluster.site
    command = f"{PYTHON} -I -m hamgr.admin.provision.renewal {LIFETIME_S}"
    timer = "[Timer]\nOnActiveSec=1\nOnUnitInactiveSec=5\nAccuracySec=1\n"
    run_python(site.nodes[0], SHORTEN_USERS)
    try:
        for node in site.nodes:
            run_python(node, SHORTEN_NODE)
            node.run(f"mkdir -p {UNIT}.service.d {UNIT}.timer.d")
            service = f"[Service]\nExecStart=\nExecStart={command}\n"
            node.write(f"{UNIT}.service.d/test.conf", service)
            node.write(f"{UNIT}.timer.d/test.conf", timer)
            node.run("systemctl daemon-reload; systemctl restart hamgr-certificate.timer")
        renew_twice(app, versions)
    finally:
        site.heal()
        for node in site.nodes:
            node.run(f"rm -rf {UNIT}.*.d; systemctl daemon-reload")
            node.run("systemctl restart hamgr-certificate.service", 300)


def test_certificate_from_an_acme_server(app: App, tmp_path: Path) -> None:
    site = app.cluster.site
    first = site.nodes[0]
    prefix = site.client_command()
    with running_pebble(tmp_path, 80, LIFETIME_S, CLIENT_ADDRESS, app.vip, prefix) as pebble:
        authority = f"/etc/pebble-{pebble.resolver.rpartition(':')[2]}.pem"
        first.write(authority, pebble.ca_file.read_text())
        keys = (f"server={pebble.url}", f"ca_file={authority}", "email=admin@example.com")
        app.configure("--certificate acme " + " ".join(f"--set acme.{key}" for key in keys))
        first.write(SITE_AUTHORITY, pebble.root)
        app.log_in()
        renew_twice(app, lambda node: [])
        first.run(JOB)
    kept = first.read(USERS_FILE)
    assert first.attempt(app.configure_command("--renew-certificate"), 300).returncode
    wait_for(lambda: "job_failed" in {e["code"] for e in status(first)["problems"]}, "the problem")
    assert first.read(USERS_FILE) == kept
    app.log_in()
