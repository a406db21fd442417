"""PgBouncer follows a PostgreSQL primary that has no VIP.

The suite `app` has switchovers, reboots and a superseded primary.
"""

import select
from collections.abc import Iterator

import psycopg
import pytest

from tests.integration.postgresql.writer import DATABASE, PASSWORD, USER
from tests.soak.database import GROUP, Options, running
from tests.soak.postgresql import Postgresql
from tests.support.databases import without_vip as cases

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


class Site(cases.WithoutVip, Postgresql):
    login = USER, PASSWORD, DATABASE
    service_keys = """
pg_hba = ["host all all 10.0.0.0/24 scram-sha-256"]
parameters.shared_buffers = "16MB"
"""
    proxy_keys = f"""
driver = "pgbouncer"
database_group = "{GROUP}"
secrets.{USER} = "{cases.PASSWORD_FILE}"
session_databases = ["postgres"]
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


def test_idle_scheduler_is_restarted(site):
    cases.check_idle_scheduler(site)


def test_power_cut_ends_running_transactions(site):
    cases.check_power_cut(site)


def test_listening_session_gets_notifications_and_delays_no_move(site):
    holder = site.holder()
    with site.local_session(site.others(holder)[0], "postgres") as listener:
        listener.execute("LISTEN bus")
        site.sql(holder, "NOTIFY bus")
        assert len(list(listener.notifies(timeout=30, stop_after=1))) == 1
        site.switch_over()
        assert select.select([listener], [], [], 30)[0]
        with pytest.raises(psycopg.OperationalError):
            listener.execute("SELECT 1")
    assert "is not drained" not in holder.journal("-b", "-t", "hamgr")


def test_restart_of_the_primary_fails_no_request(site):
    with site.users() as failures:
        site.nodes[0].run(
            f"hamgr group restart {GROUP} --database --node {site.holder().name} --yes"
        )
    assert not failures


def test_second_database_shares_the_nodes(site):
    create = "pg_createcluster --port 5433 $(ls /etc/postgresql) other -- --no-sync"
    cases.check_second_database(site, create, 'cluster = "other"\nport = 5433')
