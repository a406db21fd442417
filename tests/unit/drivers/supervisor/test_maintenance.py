"""The monitors of groups in maintenance."""

import asyncio

import pytest
from msgspec.structs import replace

from hamgr.drivers import registry
from hamgr.drivers.base import ActionResult
from hamgr.drivers.context import answer
from hamgr.drivers.ocf.agent import OcfSettings
from hamgr.drivers.settings import Monitor, ServiceConfig
from hamgr.drivers.supervisor import maintenance
from hamgr.model.topology import ClusterTopology, Instance
from hamgr.model.types import SECOND
from hamgr.ports import ServiceDetails

pytestmark = pytest.mark.quick


KEY = "crm", "db"


def service(**changes):
    monitor = Monitor(interval=0, timeout=3600 * SECOND, fall=2)
    fields = {"driver": "hook", "settings": None, "monitor": monitor, **changes}
    return ServiceConfig(group="crm", name="db", **fields)


class Node:
    """A node in maintenance whose driver only records the calls."""

    def __init__(self, promotable=True, **instance):
        self.groups, self.runs, self.cancelled = ("crm",), [], []
        self.instance = Instance(node="n1", **instance)
        self.monitors = maintenance.MaintenanceMonitors(
            "n1", self.topology, self.run, self.cancelled.append
        )
        self.monitors.configure([service(promotable=promotable)])
        self.poll()

    def topology(self):
        instances = (Instance(node="n2", up=True), self.instance)
        return ClusterTopology(
            nodes=(), online=(), maintenance=self.groups, instances=lambda _: instances
        )

    def poll(self):
        async def once():
            self.monitors.start()
            self.monitors.close()

        asyncio.run(once())

    def run(self, effect):
        self.runs.append(effect)
        self.monitors.begin(effect)

    def finish(self, ok):
        """End the oldest action, and return whether the engine gets its answer."""
        is_consumed = self.monitors.take_answer(answer(self.runs.pop(0), ActionResult(ok)))
        self.poll()
        return not is_consumed

    def state(self):
        details = self.monitors.amend(KEY, ServiceDetails())
        return details.observed.value, bool(details.problem)


@pytest.mark.parametrize(
    ("promotable", "up", "state"),
    [(True, True, "promoted"), (True, False, "started"), (False, True, "started")],
)
def test_failures_are_reported_after_fall_and_never_reach_the_engine(promotable, up, state):
    node, states = Node(promotable, up=up), []
    for ok in (True, False, False, True):
        assert [each.active for each in node.runs] == [up]
        assert not node.finish(ok)
        states.append(node.state())
    assert states == [(state, False), (state, False), ("failed", True), (state, False)]


def test_service_that_should_not_run_is_not_monitored():
    assert Node(promotable=False).runs == Node(leaving=True).runs == []


@pytest.mark.parametrize("run", [1, -1], ids=["engine", "cleanup"])
def test_other_action_aborts_and_suspends_the_monitor(run):
    node = Node(up=True)
    [monitor] = node.runs
    node.run(stop := replace(monitor, run=run, action="stop"))
    assert node.cancelled == [monitor.run]
    assert not node.finish(True)
    assert (node.runs, node.state()) == ([stop], ("unknown", False))
    assert node.finish(True) and node.runs


@pytest.mark.parametrize("is_removed", [False, True])
def test_results_end_with_the_maintenance_or_the_service(is_removed):
    node = Node(up=True)
    node.finish(True)
    if is_removed:
        node.monitors.configure([])
    else:
        node.groups = ()
    node.poll()
    assert node.cancelled and not node.finish(True)
    assert (node.runs, node.state()) == ([], ("unknown", False))


@pytest.mark.parametrize(
    ("driver", "promotable", "setting", "is_monitored"),
    [
        *((name, True, None, False) for name in ("postgresql", "mariadb", "mysql", "mongodb")),
        *((name, False, None, True) for name in ("hook", "pgbouncer", "ocf")),
        ("ocf", True, None, False),
        ("ocf", True, True, True),
        ("ocf", False, False, False),
    ],
)
def test_monitor_that_can_change_a_database_needs_consent(
    driver, promotable, setting, is_monitored
):
    settings = OcfSettings(agent="ocf:heartbeat:mysql", monitor_in_maintenance=setting)
    config = service(promotable=promotable, settings=settings)
    assert registry.resolve(driver).is_monitored_in_maintenance(config) == is_monitored
