"""The simulated cluster of a scenario, as seen by faults and invariant checks."""

import random
from collections import Counter

from hamgr.model.records import UNPLANNED, MemberRecord, Request, member_path
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, NodeName
from tests.simulator.hosts.cluster import SimulatedCluster
from tests.simulator.hosts.environment import EnvironmentOptions, MakeEngine
from tests.simulator.scenario import Scenario

ENCODED = 4
"""One seed in this many encodes its heartbeats, which adds about 10% to the run time."""


class ScenarioCluster(SimulatedCluster):
    """A cluster whose network, clocks and random numbers follow from a scenario."""

    def __init__(self, scenario: Scenario, spec: ClusterSpec, make_engine: MakeEngine) -> None:
        self.scenario = scenario
        self.counts: Counter[str] = Counter()
        """Occurrences of each fault kind and log reason, for the coverage report."""
        upgrades = any(fault.kind == "upgrade" for fault in scenario.faults)
        options = EnvironmentOptions(
            servers=spec.servers,
            make_engine=make_engine,
            rings=scenario.rings,
            drift_ppm=scenario.drift_ppm,
            encodes=upgrades or scenario.small_datagrams or scenario.seed % ENCODED == 0,
        )
        super().__init__(spec, options)

    def rng(self, stream: str) -> random.Random:
        """Return a random generator that depends only on the scenario's seed and `stream`.

        Renaming a stream changes the course of every run, including the saved regressions.
        """
        return random.Random(f"{self.scenario.seed}/{stream}")

    def awaiting_confirmation(self, name: GroupName) -> list[NodeName]:
        """Return the rebooted nodes whose earlier boot keeps a group down until it is fenced."""
        plan, spec = self.plan(), self.spec.group(name)
        group = plan.groups.get(name, UNPLANNED) if plan is not None else UNPLANNED
        return [
            grant.node
            for grant in group.unclean
            if (grant.epoch in group.stop_failed or (spec is not None and spec.fencing_required))
            and (stored := self.ensemble.tree.get(member_path(grant.node))) is not None
            and isinstance(stored.record, MemberRecord)
            and grant.incarnation <= stored.record.unconfirmed
        ]

    def has_request(self, kind: str, node: NodeName) -> bool:
        """Return whether ZooKeeper holds a request of this kind for the node, in any state."""
        return any(
            isinstance(stored.record, Request)
            and stored.record.kind == kind
            and stored.record.node == node
            for stored in self.ensemble.tree.values()
        )
