"""An application is spared while its database is known to be unavailable (rule 12.24)."""

import asyncio
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.config.load import parse
from hamgr.config.specs import drivers_config
from hamgr.databases.mysql.diagnosis import schema_change_details
from hamgr.databases.runtime.schema_change import describe
from hamgr.drivers.checks.sampler import CheckSampler
from hamgr.drivers.checks.settings import Check
from hamgr.drivers.supervisor import outages
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.model.database.state import State
from hamgr.model.database.summary import BLOCKED, MemberSummary, Summary
from hamgr.model.topology import ClusterTopology, Instance
from hamgr.model.types import ObservedState, ServiceAction
from hamgr.options.values import TimeSpan

pytestmark = pytest.mark.quick

EXAMPLE = (Path(__file__).parents[3] / "integration/handwritten/crm.toml").read_text()
OTHERS = """
[group.wiki]
nodes = ["n1"]
service = [{ name = "server", start = "/bin/true", stop = "/bin/true" }]
[group.shop]
nodes = ["n1", "n2", "n3"]
service = [
    { name = "disk", start = "/bin/true", stop = "/bin/true" },
    { name = "db", driver = "mariadb", promotable = true },
    { name = "server", start = "/bin/true", stop = "/bin/true" },
]
"""


class Cluster:
    def __init__(self, *, is_up=True, **details):
        self.is_up, self.details = is_up, details
        self.outages = outages.DatabaseOutages(self._topology, self._summary)
        self.outages.configure(drivers_config(parse(EXAMPLE + OTHERS).config))

    def _topology(self):
        instances = (Instance(node="n1", up=self.is_up),)
        return ClusterTopology(nodes=("n1",), online=("n1",), instances=lambda group: instances)

    def _summary(self, key):
        member = MemberSummary(node="n1", state=State.PRIMARY, details=self.details)
        return Summary(members=(member,))


@pytest.mark.parametrize("fault", [{"is_up": False}, {BLOCKED: "yes"}])
def test_outage_affects_only_what_depends_on_the_database(fault):
    for user in (("tryton", "server"), ("scheduler", "cron"), ("web", ""), ("shop", "server")):
        assert Cluster(**fault).outages.affects(*user)
        assert not Cluster().outages.affects(*user)
    for other in (("crm", "db"), ("wiki", "server"), ("shop", "disk"), ("shop", "db")):
        assert not Cluster(**fault).outages.affects(*other)


@pytest.mark.parametrize(("recovery_s", "is_excused"), [(600, True), (0, False)])
def test_application_gets_time_to_recover(monkeypatch, recovery_s, is_excused):
    monkeypatch.setattr(outages, "RECOVERY_S", recovery_s)
    cluster = Cluster(is_up=False)
    cluster.outages.excuses("tryton", "server")
    cluster.is_up = True
    assert cluster.outages.excuses("tryton", "server") is is_excused


@pytest.mark.parametrize("found", ObservedState)
def test_outage_excuses_a_failure_but_no_wrong_role(found):
    manager = Mock(_drivers={}, _driver_of={}, _outages=Cluster(is_up=False).outages)
    answer = Mock(group="shop", service="server", action=ServiceAction.MONITOR, ok=False)
    answer.found = found
    is_failure = found in (ObservedState.FAILED, ObservedState.UNKNOWN)
    assert DriverManager._is_excused(manager, answer) is is_failure


def test_unanswered_request_is_not_repeated_during_an_outage():
    async def main(listener):
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        sampler, check = CheckSampler("n1"), Check(http=url, timeout=TimeSpan.parse("200ms"))
        try:
            for is_down in (True, True, True, False):
                sampler.lacks_database = lambda group, service, is_down=is_down: is_down
                assert (await sampler.sample(check, {}, "web")).error
        finally:
            await sampler.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(main(listener))
        listener.setblocking(False)
        for _ in range(2):
            listener.accept()[0].close()
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_schema_change_is_named_without_its_values():
    assert "ALTER TABLE `crm`.t in" in describe(7, " ALTER\nTABLE `crm`.t ADD c int")
    for statement in ("CREATE USER bob IDENTIFIED BY 'secret'", "SELECT 'secret'"):
        assert "secret" not in describe(7, statement)


@pytest.mark.parametrize(
    ("statement", "blocks"),
    [
        ("ALTER TABLE temp ADD c int", True),
        ("CREATE TABLE temporary_names (c int)", True),
        ("create temporary table report SELECT * FROM t", False),
        ("CREATE OR REPLACE TEMPORARY TABLE report SELECT * FROM t", False),
    ],
)
def test_slow_report_in_a_temporary_table_is_no_schema_change(statement, blocks):
    assert (BLOCKED in schema_change_details([(1, statement)])) is blocks
