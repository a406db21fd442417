"""Three nodes check their instances of a group, and share the results (rules 12.25 and 12.26)."""

import asyncio

import pytest

from hamgr.drivers.checks import instances, manager, node_search
from hamgr.drivers.checks.instances import CloneInstances
from hamgr.drivers.checks.manager import CheckManager, Use
from hamgr.drivers.checks.settings import (
    Check,
    CheckSample,
    ChecksConfig,
    broken_attribute,
    passing_attribute,
)
from hamgr.model.topology import ClusterTopology, Instance
from hamgr.options.values import TimeSpan

pytestmark = pytest.mark.quick

NODES = ("n1", "n2", "n3")
SERVICE = ("app", "web")
PASSING = passing_attribute(SERVICE)
BROKEN = broken_attribute(SERVICE)
CHECK = Check(http="http://x/", interval=TimeSpan(1), busy_timeout=TimeSpan.parse("5m"))
WORKS = CheckSample("", 0.1)
SLOW = CheckSample("", 299)
FAILS = CheckSample("HTTP status 500", 0.1)
HANGS = CheckSample("no answer", CHECK.limit_s)


class Server:
    """Stands in for a node's sampler."""

    def __init__(self, node, runner):
        self.answer = WORKS

    def prepare(self, checks):
        pass

    async def sample(self, *arguments):
        return self.answer


class Cluster:
    """Also stands in for the attributes."""

    def __init__(self, use):
        self.values = {}
        self.restarted = []
        up = tuple(Instance(node=node, up=True) for node in NODES)
        self.topology = ClusterTopology(
            nodes=NODES, online=NODES, reachable=NODES, instances=lambda group: up
        )
        self.checks = {node: self._start(node, use) for node in NODES}

    def _start(self, node, use):
        clone = CloneInstances(node, self, lambda: self.topology)
        checks = CheckManager("crm", node, lambda event: self.restarted.append(node), None, clone)
        checks.is_service_up = lambda group, service: True
        checks.configure(ChecksConfig(checks={"web": CHECK}), [use], [])
        checks.start()
        return checks

    def get(self, node, name, lifetime):
        return self.values.get((node, name))

    def set(self, node, name, value, lifetime):
        self.values[node, name] = value

    def having(self, name):
        return [node for node in NODES if self.values.get((node, name))]

    async def answer(self, **answers):
        for node, answer in answers.items():
            self.checks[node].sampler.answer = answer
        for _ in range(30):  # No task waits for real time, so each advances in every round.
            await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch):
    monkeypatch.setattr(manager, "CheckSampler", Server)
    for module in (instances, node_search):
        monkeypatch.setattr(module, "POLL_S", 0)
        monkeypatch.setattr(module, "PROPAGATION_S", 0)
    monkeypatch.setattr(instances, "BROKEN_AFTER_S", 0)


def test_instance_is_broken_only_while_another_one_passes():
    async def main():
        cluster = Cluster(Use("web", *SERVICE, selects_backends=True))
        await cluster.answer(n1=SLOW, n2=FAILS)
        assert (cluster.having(PASSING), cluster.having(BROKEN)) == (["n1", "n3"], ["n2"])
        await cluster.answer(n1=FAILS, n3=FAILS)
        assert (cluster.having(PASSING), cluster.having(BROKEN)) == ([], [])
        await cluster.answer(n2=WORKS)
        assert (cluster.having(PASSING), cluster.having(BROKEN)) == (["n2"], ["n1", "n3"])
        assert cluster.restarted == []

    asyncio.run(main())


def test_restart_withdraws_the_pass_and_only_its_failure_marks_the_node():
    async def main():
        cluster = Cluster(Use("web", *SERVICE, selects_backends=True))
        await cluster.answer()
        checks = cluster.checks["n1"]
        checks.is_service_up = lambda group, service: False
        checks.begin_start(SERVICE)
        await cluster.answer()
        assert (cluster.having(PASSING), cluster.having(BROKEN)) == (["n2", "n3"], [])
        checks.end_start(SERVICE, has_failed=True)
        await cluster.answer()
        assert cluster.having(BROKEN) == ["n1"]
        await checks.sample_pool_checks(SERVICE, 60)
        assert (cluster.having(PASSING), cluster.having(BROKEN)) == ([*NODES], [])

    asyncio.run(main())


def test_hung_servers_restart_in_turn_unless_they_recover():
    async def main():
        cluster = Cluster(Use("web", *SERVICE))
        await cluster.answer(n1=SLOW, n2=SLOW, n3=SLOW)
        assert cluster.restarted == []
        await cluster.answer(n1=HANGS, n2=HANGS, n3=HANGS)
        await cluster.answer(n1=WORKS, n2=WORKS)
        assert cluster.restarted == ["n1"]
        cluster.checks["n1"].end_start(SERVICE, has_failed=False)
        await cluster.answer()
        assert cluster.restarted == ["n1", "n3"]

    asyncio.run(main())


class SingleCluster(Cluster):
    """Moves the group from a marked node to the first one without a mark, as the engine does."""

    def __init__(self):
        self.holders = ["n1"]
        super().__init__(Use("web", *SERVICE, selects_backends=True, selects_holder=True))
        self.topology = ClusterTopology(nodes=NODES, online=NODES, instances=self._instances)

    def _instances(self, group):
        marked = self.having(BROKEN)
        return [Instance(node=n, up=n == self.holders[-1], eligible=n not in marked) for n in NODES]

    def _start(self, node, use):
        search = node_search.NodeSearch(node, self, lambda: self.topology)
        checks = CheckManager("crm", node, self.restarted.append, search=search)
        checks.is_service_up = lambda group, service: node == self.holders[-1]
        checks.configure(ChecksConfig(checks={"web": CHECK}), [use], [])
        checks.start()
        return checks

    def restart_agent(self, node):
        [(use, entry)] = self.checks[node]._entries.items()
        entry.task.cancel()
        self.checks[node] = self._start(node, use)

    async def settle(self, **answers):
        """Return the nodes that then report a failure."""
        for _ in range(6):
            await self.answer(**answers)
            if self.holders[-1] in self.having(BROKEN):
                self.holders.append(min({*NODES} - {*self.having(BROKEN)}))
        assert not self.having(BROKEN), "each node must remain able to take over"
        return [n for n in NODES for each in self.checks[n].statuses() if each.state == "failing"]


def test_broken_nodes_are_left_and_reported_until_they_work():
    async def main():
        cluster = SingleCluster()
        assert await cluster.settle(n1=FAILS, n2=FAILS) == ["n1", "n2"]
        assert cluster.holders == [*NODES]
        cluster.restart_agent("n1")
        assert await cluster.settle() == ["n1", "n2"]
        cluster.checks["n1"].begin_start(SERVICE)
        cluster.holders.append("n1")
        assert await cluster.settle(n1=WORKS) == ["n2"]

    asyncio.run(main())


def test_shared_fault_moves_the_server_once_to_each_node_and_leaves_no_trace():
    async def main():
        cluster = SingleCluster()
        assert await cluster.settle(n1=FAILS, n2=FAILS, n3=FAILS) == ["n3"]
        assert await cluster.settle(n3=WORKS) == []
        assert cluster.holders == [*NODES]

    asyncio.run(main())


def test_mark_of_an_earlier_agent_is_removed():
    async def main():
        cluster = SingleCluster()
        cluster.values["n2", BROKEN] = "1"
        assert await cluster.settle() == []

    asyncio.run(main())
