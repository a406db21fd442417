"""Three alert policies that exchange their records once per simulated second."""

from collections import Counter

import pytest
from msgspec.structs import replace

from hamgr.control import (
    FIRING_MAX,
    DeliveryRecord,
    Outage,
    OutageCause,
    ReceiverState,
    Timeline,
    WebState,
)
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    NodeRow,
    Problem,
    ProblemCode,
    degraded,
    failed,
)
from hamgr.web.monitoring.alerts.policy import AlertPolicy
from hamgr.web.monitoring.collector import PollResult
from hamgr.web.monitoring.event_log import EventLog
from tests.unit.status.cluster import snapshot, status

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")
FAILOVER = ("event", "failover/crm/8")


class Cluster:
    def __init__(self) -> None:
        self.policies = {node: AlertPolicy("crm", 10) for node in NODES}
        self.states = dict.fromkeys(NODES, WebState())
        self.isolated: set[str] = set()
        self.holder, self.epoch = "n2", 7
        self.is_delivering = self.is_running = True
        self.sent: Counter[tuple[str, str]] = Counter()
        self.without_receivers: set[str] = set()
        self.queued: list[tuple[str, DeliveryRecord | None]] = []
        self.logs = {node: EventLog() for node in NODES}
        self.problems: list[Problem] = []
        self._now = 0
        self.run(20)

    def run(self, seconds: int, *failovers: Outage) -> None:
        for second in range(seconds):
            self._now += 1
            states = dict(self.states)
            for node, policy in self.policies.items():
                seen = self._observe(node, states, () if second else failovers)
                for notice, record in policy.update(seen, self._now):
                    if policy.is_failing or node in self.without_receivers:
                        self.queued.append((node, record))
                    elif self.is_delivering:
                        self.sent[notice.state, notice.key] += 1
                        policy.delivered(record or policy.published)
                receiver = ReceiverState(record=policy.published, is_failing=policy.is_failing)
                self.states[node] = WebState(
                    can_send=policy.can_send, is_failing=policy.is_failing, receivers=(receiver,)
                )

    def crash(self, node: str) -> None:
        del self.policies[node], self.states[node]

    def boot(self, node: str) -> None:
        self.policies[node], self.states[node] = AlertPolicy("crm", 10), WebState()

    def _observe(
        self, node: str, states: dict[str, WebState], failovers: tuple[Outage, ...]
    ) -> PollResult:
        reachable = {node} if node in self.isolated else states.keys() - self.isolated
        view = snapshot(lease_left=0)
        timeline = Timeline(now=0, outages=failovers)
        agents = {
            name: status(view, node=name, web=states[name], timeline=timeline) for name in reachable
        }
        problems = [degraded(ProblemCode.NODE_OFFLINE, n, "") for n in NODES if n not in reachable]
        problems += [failed(ProblemCode.GROUP_NOT_RUNNING, "crm", "")] * (not self.is_running)
        cluster = ClusterStatus(
            problems=(*problems, *self.problems),
            source="agent",
            source_detail="",
            cluster="crm",
            node=node,
            voters=3,
            voters_reachable=len(reachable),
            health=Health.HEALTHY,
            nodes=tuple(
                NodeRow(name=n, state="", alive=n in reachable, voter=True, witness=False)
                for n in NODES
            ),
            groups=(
                GroupRow(
                    name="crm",
                    holder=self.holder,
                    epoch=self.epoch,
                    active=(self.holder,) * (self.is_running and len(reachable) > 1),
                ),
            ),
        )
        if len(reachable) > 1:
            self.logs[node].update(self._now, cluster, agents)
        local, entries = agents.pop(node), tuple(self.logs[node].recent.values())
        return PollResult(
            time=self._now, status=cluster, agent=local, samples={}, peers=agents, entries=entries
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


def planned(code: ProblemCode, subject: str) -> Problem:
    return replace(degraded(code, subject, ""), is_planned=True)


def test_successful_rolling_restart_raises_no_alert() -> None:
    cluster, pending = Cluster(), planned(ProblemCode.PENDING_RESTART, "crm/db")
    cluster.problems = [pending]
    cluster.run(130)
    for node in NODES:
        for code, subject in (
            (ProblemCode.NODE_INELIGIBLE, f"crm/{node}"),
            (ProblemCode.NODE_OFFLINE, node),
        ):
            cluster.problems = [pending, planned(code, subject)]
            cluster.run(20)
    cluster.problems = []
    cluster.run(30)
    assert not cluster.sent


@pytest.mark.parametrize(("is_planned", "within_s"), [(True, 300), (False, 11)])
def test_effect_of_a_step_that_stalls_or_fails_is_reported(is_planned: bool, within_s: int) -> None:
    cluster, problem = Cluster(), planned(ProblemCode.NODE_NOT_READY, "n3")
    cluster.problems = [problem]
    cluster.run(30)
    cluster.problems = [replace(problem, is_planned=is_planned)]
    cluster.run(within_s)
    assert cluster.sent == {("firing", problem.key): 1}


def test_operation_that_never_ends_delays_warnings_by_half_an_hour() -> None:
    cluster = Cluster()
    cluster.problems = [
        planned(ProblemCode.APP_SETUP, "crm/n2"),
        planned(ProblemCode.NODE_INELIGIBLE, "crm-app/n3"),
    ]
    cluster.run(1800)
    assert not cluster.sent
    cluster.run(15)
    assert cluster.sent == {("firing", each.key): 1 for each in cluster.problems}


def test_problem_that_ends_just_after_the_planned_work_is_not_reported() -> None:
    cluster = Cluster()
    problem = planned(ProblemCode.NODE_NOT_READY, "n3")
    cluster.problems = [problem]
    cluster.run(30)
    cluster.problems = [replace(problem, is_planned=False, violated_for_s=30)]
    cluster.run(3)
    cluster.problems = []
    cluster.run(30)
    assert not cluster.sent


def test_consequence_that_is_not_planned_is_reported_in_time() -> None:
    cluster, cause = Cluster(), planned(ProblemCode.NODE_OFFLINE, "n3")
    other = replace(degraded(ProblemCode.SERVICE_PROBLEM, "crm/files/n1", ""), cause=cause.key)
    cluster.problems = [cause, other]
    cluster.run(12)
    assert cluster.sent == {("firing", other.key): 1}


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


def test_role_passes_on_until_a_node_reaches_the_receivers() -> None:
    cluster = Cluster()
    cluster.without_receivers, cluster.is_running = {"n1", "n2"}, False
    cluster.run(30, failover("n1"))
    for node in ("n1", "n2"):
        assert not cluster.sent
        cluster.policies[node].is_failing = True
        cluster.run(30)
    assert cluster.sent == {FAILOVER: 1, ("firing", "group_not_running/crm"): 1}
    assert len(cluster.queued) == 4
    assert not any(cluster.policies[node].is_current(record) for node, record in cluster.queued)


def test_sender_keeps_its_queue_if_all_nodes_fail_and_repeats_what_it_gave_up() -> None:
    cluster = Cluster()
    for policy in cluster.policies.values():
        policy.is_failing = True
    cluster.run(60, failover("n1"))
    ((node, record),) = cluster.queued
    assert cluster.policies[node].is_current(record)
    cluster.policies[node].is_failing = False
    cluster.policies[node].repeat_undelivered()
    cluster.run(30)
    assert cluster.sent == {FAILOVER: 1}


@pytest.mark.parametrize("is_observed", [True, False])
def test_move_is_reported_once_even_if_no_node_has_observed_it(is_observed: bool) -> None:
    cluster = Cluster()
    cluster.isolated = set() if is_observed else set(NODES)
    cluster.run(3)
    cluster.isolated, cluster.holder, cluster.epoch = set(), "n3", 8
    cluster.run(60, *[failover("n2")] * is_observed)
    assert cluster.sent == {FAILOVER: 1}


def test_each_subject_alerts_and_escalates_once_across_senders() -> None:
    cluster, code = Cluster(), ProblemCode.NO_BACKEND
    for first in (degraded, failed, degraded, failed):
        cluster.problems = [first(code, "a", ""), degraded(code, "b", "")]
        cluster.run(20)
    cluster.crash("n1")
    cluster.run(30)
    assert [cluster.sent["firing", f"{code}/{subject}"] for subject in "ab"] == [2, 1]


def test_outage_alerts_although_its_cause_keeps_changing() -> None:
    cluster = Cluster()
    for code in (ProblemCode.GROUP_NOT_RUNNING, ProblemCode.NOT_COMMITTING) * 2:
        cluster.problems = [failed(code, "crm", "")]
        cluster.run(5)
    assert cluster.sent


@pytest.mark.parametrize("origin", ["n2", "n3"], ids=["failover", "restart"])
def test_event_is_sent_once_after_new_alert_settings(origin: str) -> None:
    cluster = Cluster()
    cluster.is_delivering = False
    cluster.run(2, failover(origin))
    cluster.is_delivering = True
    for _ in range(2):
        cluster.policies = {node: AlertPolicy("crm", 10) for node in NODES}
        cluster.run(20)
    assert cluster.sent.total() == 1


def test_problem_that_ended_without_an_alert_is_sent_once_after_a_restart() -> None:
    cluster = Cluster()
    cluster.is_delivering = cluster.is_running = False
    cluster.run(40)
    cluster.is_running = True
    cluster.run(20)
    cluster.is_delivering = True
    for _ in range(2):
        cluster.policies = {node: AlertPolicy("crm", 10) for node in NODES}
        cluster.run(20)
    assert [key.partition("/")[0] for _, key in cluster.sent.elements()] == ["ended"]


def test_later_notice_does_not_mark_a_dropped_one_as_delivered() -> None:
    cluster = Cluster()
    cluster.without_receivers, cluster.is_running = set(NODES), False
    cluster.run(20, failover("n2"))
    (node, first), (_, second) = cluster.queued
    assert not cluster.policies[node].is_current(second)
    cluster.policies[node].delivered(first)
    assert cluster.policies[node].is_current(second)


def test_problems_beyond_the_limit_share_one_alert_that_escalates() -> None:
    cluster = Cluster()
    for times, severity in enumerate((degraded, failed), 1):
        cluster.problems = [
            severity(ProblemCode.CHECK_FAILING, str(n), "") for n in range(FIRING_MAX + 1)
        ]
        cluster.run(25)
        assert cluster.sent["firing", "too_many_alerts"] == times
    assert len(cluster.states["n1"].receivers[0].record.firing) <= FIRING_MAX


def test_receiver_that_replaces_another_gets_the_firing_alerts() -> None:
    cluster = Cluster()
    cluster.problems = [degraded(ProblemCode.JOURNAL_STALLED, "n1", "stalled")]
    for receiver, total in (("old", 1), ("old", 1), ("new", 2)):
        cluster.policies = {node: AlertPolicy("crm", 10, 0, receiver) for node in NODES}
        cluster.run(40)
        assert cluster.sent["firing", "journal_stalled/n1"] == total


CAUSE = degraded(ProblemCode.SERVICE_PROBLEM, "crm/app/n1", "crashed")
WARNING = replace(degraded(ProblemCode.NO_SUCCESSOR, "crm", "alone"), cause=CAUSE.key)
OUTAGE = replace(failed(ProblemCode.NO_BACKEND, "crm/lb", "empty"), cause=CAUSE.key)
CHECK = replace(failed(ProblemCode.END_TO_END_FAILING, "crm/users", "503"), cause=CAUSE.key)


def notices_while(cluster: Cluster, *problems: Problem, seconds: int = 40) -> list[tuple[str, str]]:
    cluster.sent.clear()
    cluster.problems = list(problems)
    cluster.run(seconds)
    return list(cluster.sent.elements())


@pytest.mark.parametrize(
    ("problems", "alert"), [((CAUSE, WARNING), CAUSE), ((OUTAGE, CHECK, CAUSE, WARNING), OUTAGE)]
)
def test_one_cause_has_one_alert_with_the_highest_severity(problems, alert) -> None:
    cluster = Cluster()
    assert notices_while(cluster, *problems) == [("firing", alert.key)]
    assert bool(cluster.states["n1"].receivers[0].record.critical) == (alert is OUTAGE)
    cluster.crash("n1")
    assert notices_while(cluster, *problems) == [("firing", "node_offline/n1")]
    assert not notices_while(cluster, replace(problems[1], cause=""), seconds=5)
    assert notices_while(cluster) == [("resolved", alert.key)]


def test_consequence_that_is_worse_than_its_cause_alerts_each_time() -> None:
    cluster = Cluster()
    notices_while(cluster, CAUSE)
    for _ in range(2):
        assert notices_while(cluster, OUTAGE, CHECK, CAUSE) == [("firing", OUTAGE.key)]
        assert cluster.states["n1"].receivers[0].record.critical == (OUTAGE.key,)
        assert notices_while(cluster, CAUSE) == [("resolved", OUTAGE.key)]


def test_listed_warning_that_becomes_critical_alerts_at_once() -> None:
    cluster = Cluster()
    notices_while(cluster, CAUSE, replace(OUTAGE, severity=Health.DEGRADED, is_outage=False))
    assert notices_while(cluster, OUTAGE, CAUSE, seconds=1) == [("firing", OUTAGE.key)]


@pytest.mark.parametrize("survivor", [CAUSE, WARNING, CHECK], ids=lambda each: each.code)
def test_problem_that_outlives_the_alert_gets_its_own_before_the_recovery(survivor) -> None:
    cluster = Cluster()
    notices_while(cluster, OUTAGE, CHECK, CAUSE, WARNING)
    sent = notices_while(cluster, replace(survivor, cause=""))
    assert sent == [("firing", survivor.key), ("resolved", OUTAGE.key)]
    assert bool(cluster.states["n1"].receivers[0].record.critical) == (survivor is CHECK)


def test_alert_names_a_cause_that_is_noticed_after_its_consequence() -> None:
    cluster = Cluster()
    notices_while(cluster)
    assert not notices_while(cluster, replace(WARNING, cause=""), seconds=3)
    assert notices_while(cluster, CAUSE, WARNING) == [("firing", CAUSE.key)]


def test_later_consequence_repeats_the_alert_once() -> None:
    cluster = Cluster()
    notices_while(cluster, CAUSE)
    assert notices_while(cluster, CAUSE, WARNING) == [("firing", CAUSE.key)]


def test_brief_outages_do_not_hold_back_the_alert_of_their_cause() -> None:
    cluster = Cluster()
    sent = [
        notice
        for problems in ((OUTAGE, CAUSE), (CAUSE,)) * 4
        for notice in notices_while(cluster, *problems, seconds=3)
    ]
    assert sent == [("firing", CAUSE.key)]


def test_cause_with_more_consequences_than_the_record_holds_is_not_repeated() -> None:
    cluster = Cluster()
    many = [replace(WARNING, subject=str(n)) for n in range(FIRING_MAX + 1)]
    assert ("firing", CAUSE.key) in notices_while(cluster, CAUSE, *many, seconds=25)
    assert not notices_while(cluster, CAUSE, *many, seconds=3)
