"""Three alert policies that exchange their ledgers once per simulated second."""

from collections import Counter

import pytest

from hamgr.control import MonitorState, Outage, OutageCause
from hamgr.monitoring.alerts.policy import AlertPolicy
from hamgr.monitoring.collector import Observation
from hamgr.status.model import ClusterStatus, GroupRow, Health, NodeRow
from tests.unit.status.cluster import snapshot, status

NODES = ("n1", "n2", "n3")
FAILOVER = ("event", "failover/crm/8")


class Cluster:
    def __init__(self) -> None:
        self.policies = {node: AlertPolicy("crm", 10) for node in NODES}
        self.states = dict.fromkeys(NODES, MonitorState())
        self.isolated: set[str] = set()
        self.is_delivering = self.is_running = True
        self.sent: Counter[tuple[str, str]] = Counter()
        self._now = 0
        self.run(20)

    def run(self, seconds: int, *failovers: Outage) -> None:
        for second in range(seconds):
            self._now += 1
            states = dict(self.states)
            for node, policy in self.policies.items():
                seen = self._observe(node, states, () if second else failovers)
                for notice, ledger in policy.update(seen, self._now):
                    if self.is_delivering:
                        self.sent[notice.state, notice.key] += 1
                        policy.delivered(ledger or policy.published)
                self.states[node] = MonitorState(can_send=policy.can_send, ledger=policy.published)

    def crash(self, node: str) -> None:
        del self.policies[node], self.states[node]

    def boot(self, node: str) -> None:
        self.policies[node], self.states[node] = AlertPolicy("crm", 10), MonitorState()

    def _observe(
        self, node: str, states: dict[str, MonitorState], failovers: tuple[Outage, ...]
    ) -> Observation:
        heard = {node} if node in self.isolated else states.keys() - self.isolated
        view = snapshot(lease_left=0)
        agents = {name: status(view, node=name, monitor=states[name]) for name in heard}
        cluster = ClusterStatus(
            source="agent",
            source_detail="",
            cluster="crm",
            node=node,
            voters=3,
            voters_reachable=len(heard),
            health=Health.HEALTHY,
            nodes=tuple(
                NodeRow(name=n, state="", alive=n in heard, voter=True, witness=False)
                for n in NODES
            ),
            groups=(GroupRow(name="crm", active=("n3",) * (self.is_running and len(heard) > 1)),),
        )
        local = agents.pop(node)
        return Observation(
            time=0, status=cluster, agent=local, samples={}, peers=agents, failovers=failovers
        )


def failover(origin: str) -> Outage:
    cause = OutageCause.NODE_FAILURE
    return Outage(group="crm", cause=cause, origin=origin, target="n3", epoch=8, began=0, ended=1)


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["the sender", "another node"])
def test_crash_and_recovery_are_each_reported_once(node: str) -> None:
    cluster = Cluster()
    cluster.crash(node)
    cluster.run(60, failover(node))
    cluster.boot(node)
    cluster.run(60)
    key = f"node_offline/{node}"
    assert cluster.sent == {FAILOVER: 1, ("firing", key): 1, ("resolved", key): 1}


def test_next_sender_resolves_an_alert_of_its_predecessor_without_repeating_it() -> None:
    cluster = Cluster()
    cluster.is_running = False
    cluster.run(30, failover("n2"))
    cluster.crash("n1")
    cluster.run(30)
    cluster.is_running = True
    cluster.run(30)
    key = "group_not_running/crm"
    assert cluster.sent == {
        FAILOVER: 1,
        ("firing", key): 1,
        ("resolved", key): 1,
        ("firing", "node_offline/n1"): 1,
    }


def test_next_sender_sends_what_its_predecessor_could_not_deliver() -> None:
    cluster = Cluster()
    cluster.is_delivering = False
    cluster.run(30, failover("n2"))
    cluster.crash("n1")
    cluster.is_delivering = True
    cluster.run(30)
    assert cluster.sent[FAILOVER] == 1


def test_isolated_sender_reports_only_its_own_isolation() -> None:
    cluster = Cluster()
    cluster.isolated = {"n1"}
    cluster.run(60)
    cluster.isolated = set()
    cluster.run(60)
    keys = ("node_offline/n1", "no_contact/n1")
    assert cluster.sent == {(state, key): 1 for state in ("firing", "resolved") for key in keys}


def test_brief_problem_and_restart_of_all_web_processes_send_nothing_more() -> None:
    cluster = Cluster()
    cluster.crash("n3")
    cluster.run(30)
    cluster.policies = {node: AlertPolicy("crm", 10) for node in cluster.policies}
    cluster.is_running = False
    cluster.run(5)
    cluster.is_running = True
    cluster.run(60)
    assert cluster.sent == {("firing", "node_offline/n3"): 1}
