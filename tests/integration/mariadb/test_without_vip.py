"""A local proxy follows a MariaDB writer that has no VIP."""

from collections.abc import Iterator

import pytest

from tests.soak.database import GROUP, Options, running
from tests.soak.mariadb import Mariadb
from tests.support.databases import without_vip as cases
from tests.support.databases.product import CLIENT_PASSWORD, CLIENT_USER, DATABASE

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


class Site(cases.WithoutVip, Mariadb):
    login = CLIENT_USER, CLIENT_PASSWORD, DATABASE
    service_keys = ""
    proxy_keys = f"""
driver = "haproxy"
protocol = "tcp"
backends = {{ group = "{GROUP}", port = 3306 }}
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[Site]:
    with running(Site, Options(timing="1s")) as site:
        yield site


@pytest.fixture
def site(installed: Site) -> Iterator[Site]:
    installed.wait_healthy()
    yield installed
    print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test


def test_two_applications_share_a_port(site):
    cases.check_addresses(site)


def test_switchovers_fail_no_request(site):
    cases.check_switchovers(site)


@pytest.mark.parametrize("fault", ["frozen", "partitioned"])
def test_superseded_primary_acknowledges_no_write(site, fault):
    cases.check_superseded_primary(site, fault)


def test_idle_scheduler_is_restarted(site):
    cases.check_idle_scheduler(site)


def test_power_cut_ends_running_transactions(site):
    cases.check_power_cut(site)


def test_rolling_reboot_fails_no_request(site):
    cases.check_rolling_reboot(site)


def test_restart_of_the_primary_fails_no_request(site):
    with site.users() as failures:
        site.nodes[0].run(
            f"hamgr group restart {GROUP} --database --node {site.holder().name} --yes"
        )
    assert not failures


def test_second_database_shares_the_nodes(site):
    keys = """
port = 3316
group_port = 4577
socket = "/run/mysqld/other.sock"
data_directory = "/var/lib/other"
"""
    cases.check_second_database(site, "install -d -m 750 -o mysql /var/lib/other", keys)
