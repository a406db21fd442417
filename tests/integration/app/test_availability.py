"""Each profile is installed by `hamgr app install`, and users judge it through ordinary events."""

import re
import socket
import time
from collections.abc import Iterator

import pytest

from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import ERRORS, Session
from tests.integration.install.nodes import wait_for
from tests.lab import netns

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module", params=PRODUCTS)
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        cluster.app.install()
        yield cluster.app


@pytest.fixture
def app(installed: App) -> Iterator[App]:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    yield installed
    print(installed.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test


def assert_scheduler_runs(app: App, session: Session) -> None:
    began = time.monotonic()
    wait_for(session.start_job(), "the scheduler", 2 * app.product.scheduler_period_s)
    print(f"the scheduler ran after {time.monotonic() - began:.0f} s")  # noqa: T201
    app.product.assert_notifies(session)


def test_outsiders_reach_only_the_login(app: App) -> None:
    site = app.cluster.site
    with pytest.raises(ERRORS):
        app.product.log_in(app.browser(), "admin").records()
    app.product.assert_closed(app.servers()[0], app.browser())
    for node in site.nodes:
        listeners = node.run("ss -Hltn 'sport >= :7500 and sport <= :7519'").splitlines()
        assert listeners
        for port in {int(line.split()[3].rpartition(":")[2]) for line in listeners}:
            with netns.open_socket(site.switch, socket.AF_INET, socket.SOCK_STREAM) as probe:
                probe.settimeout(0.3)
                assert probe.connect_ex((node.address, port)), f"{node} admits port {port}"
        node.write("secrets", f"{app.password}\n", 0o600)
        public = node.run(
            "cat /etc/hamgr/apps/crm/database.password >>secrets; "
            "{ find /etc/hamgr /etc/systemd/system -type f -perm -o=r -exec cat {} +; "
            "hamgr config show --applied; journalctl -q; ps -eww -o args; } "
            "| grep -aFf secrets || :"
        )
        assert public == ""


def test_doctor_finds_no_fault_in_the_services(app: App) -> None:
    report = app.cluster.site.nodes[0].attempt("hamgr doctor").stdout
    assert report and not re.findall(r"FAULT +services: .*", report)


def test_five_switchovers_of_the_database_fail_no_request(app: App) -> None:
    with app.judged() as staff:
        for _ in range(5):
            former = app.holder("db")
            former.run("hamgr switchover crm-db --yes")
            assert app.holder("db") != former
            app.cluster.wait_healthy()
    staff.assert_no_failure()
    assert_scheduler_runs(app, staff.sessions[0])


def test_rolling_reboot_fails_no_request(app: App) -> None:
    with app.judged() as staff:
        for node in app.cluster.site.nodes:
            node.reboot()
            app.cluster.wait_healthy()
    staff.assert_no_failure()


def test_restart_and_new_certificate_fail_no_request(app: App) -> None:
    node, before = app.cluster.site.nodes[1], app.browser().certificate()
    with app.judged() as staff:
        node.run("hamgr app configure --renew-certificate --yes; hamgr app restart --yes", 900)
        wait_for(lambda: app.browser().certificate() != before, "the new certificate")
    staff.assert_no_failure()


@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_power_cut_of_a_node_loses_nothing(app: App, name: str) -> None:
    node = app.cluster.site[name]
    for group in ("db", "address", "app" if app.product.single_server else "jobs"):
        node.run(f"hamgr switchover crm-{group} --to {node} --yes")
    app.cluster.wait_healthy()
    with app.judged() as staff:
        node.power_off()
        staff.wait_served()
        assert_scheduler_runs(app, app.log_in())


def test_power_cut_of_all_nodes_loses_nothing(app: App) -> None:
    with app.judged() as staff:
        app.cluster.site.power_off()
    assert_scheduler_runs(app, staff.sessions[0])
