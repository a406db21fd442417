"""Schedules this node's share of the cluster's probes, and keeps their results.

The health check worker sends the probes. If it fails, the results only grow old.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.adapters.process.worker import WorkerError
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.drivers.checks.reachability import Complaint, ProbedGroup, Reachability
from hamgr.drivers.checks.sampler import CheckSampler
from hamgr.drivers.checks.settings import ProbeAnswer, ProbeBatch, ProbePlan, Question, ServerQuery
from hamgr.model.probes import Expectations, ProbeKind, ProbeStatus, Target
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import Epoch, GroupName, NodeName

log = logging.getLogger(__name__)

OBSERVERS_MAX = 3
"""The number of nodes that probe a group, apart from its holder."""
FOLLOW_S = 0.25
"""How often the prober looks for groups that have moved."""
RETRY_S = 1.0
"""The interval of a failing probe, which limits the time until a recovery is noticed."""
STALL_SAMPLES = 4
"""A ZooKeeper server is stalled if so many probes in a row find it waiting for one transaction."""
_VIP_KINDS = (ProbeKind.ARP, ProbeKind.PING)


class ProbeNetwork(Protocol):
    """The part of the address adapter that the prober uses."""

    def interfaces(self, addresses: Container[str]) -> Mapping[tuple[GroupName, str], str]:
        """Return the local interface of each of these VIPs that has one, by group and address."""

    def set_unreachable(self, group: GroupName, reason: str) -> None:
        """Make this node ineligible for a group or, with "", eligible again."""

    def request_announcement(self, group: GroupName) -> None:
        """Ask the holder of a group to announce its VIPs."""


class Duty(NamedTuple):
    """A target that this node probes while its group stays where it is."""

    target: Target
    epoch: Epoch = 0
    expects_answer: bool = True


Job = tuple[Duty, ...]
"""The duties that are sampled together: one check, one server, or all VIPs and ports."""


@dataclass
class _Result:
    answer: ProbeAnswer
    at: float = 0.0
    passed_at: float | None = None
    failing_since: float | None = None
    failures: int = 0
    pending_samples: int = 0


class Prober:
    """Implements the port `Probes`."""

    def __init__(
        self,
        node: NodeName,
        plan: ProbePlan,
        sampler: CheckSampler,
        channel: Channel,
        network: ProbeNetwork,
    ) -> None:
        self._node = node
        self._sampler = sampler
        self._channel = channel
        self._network = network
        self.plan = plan
        """The owner replaces it when the configuration changes."""
        self.topology: Callable[[], ClusterTopology] = lambda: single_node_topology(node)
        self.on_stalled_server: Callable[[], object] = lambda: None
        """Called once when a ZooKeeper server on this node has stopped completing requests."""
        self._placements: dict[GroupName, ProbedGroup] = {}
        self._assigned_for: object = None
        self._follower: asyncio.Task[None] | None = None
        self._jobs: dict[Job, asyncio.Task[None]] = {}
        self._results: dict[Duty, _Result] = {}
        self._groups = defaultdict[GroupName, Reachability](lambda: Reachability(node))
        channel.subscribe(Topic.COMPLAINT, Complaint, self._on_complaint, lambda peer: None)

    async def start(self) -> None:
        """Begin to probe."""
        self._follower = asyncio.create_task(self._follow())

    async def close(self) -> None:
        """Stop probing."""
        for task in filter(None, (self._follower, *self._jobs.values())):
            task.cancel()

    def expectations(self) -> Expectations:
        """Return what the current configuration requires."""
        return self.plan.expected

    def statuses(self) -> tuple[ProbeStatus, ...]:
        """Return the results of this node's probes."""
        now = time.monotonic()

        def ago(then: float | None) -> float | None:
            return None if then is None else round(now - then, 3)

        return tuple(
            ProbeStatus(
                name=duty.target.name,
                group=duty.target.group,
                epoch=duty.epoch,
                age_s=round(now - result.at, 3),
                passed_ago_s=ago(result.passed_at),
                failures=result.failures,
                failing_for_s=ago(result.failing_since),
                error=result.answer.error,
                is_skipped=result.answer.is_skipped,
                is_busy=result.answer.is_busy,
                replies=result.answer.replies,
            )
            for duty, result in self._results.items()
        )

    async def _follow(self) -> None:
        placed_for = None
        while True:
            topology = self.topology()
            if placed_for != (self.plan, topology):
                placed_for = self.plan, topology
                self._placements = dict(placements(self.plan, topology))
            inputs = (self.plan, self._placements, topology.reachable)
            if inputs != self._assigned_for:
                self._assigned_for = inputs
                self._assign(list(jobs(self._node, *inputs)))
            for name, group in self._groups.items():
                members = self.plan.nodes.get(name, ())
                reason = group.exclusion(self._placements.get(name), members, time.monotonic())
                may_move = self.plan.move_after_s and name not in topology.maintenance
                self._network.set_unreachable(name, reason if may_move else "")
            await asyncio.sleep(until_next_period(FOLLOW_S))

    def _assign(self, wanted: list[Job]) -> None:
        for job in self._jobs.keys() - wanted:
            self._jobs.pop(job).cancel()
        for job in wanted - self._jobs.keys():
            self._jobs[job] = asyncio.create_task(self._repeat(job))
        for duty in self._results.keys() - {duty for job in wanted for duty in job}:
            del self._results[duty]

    async def _repeat(self, job: Job) -> None:
        target = job[0].target
        while True:
            began = time.monotonic()
            interval_s = target.interval_s
            try:
                answers = await self._sample(job)
            except (WorkerError, OSError) as error:
                log.debug("cannot send the probe %s: %s", target.name, error)
            else:
                for duty, answer in zip(job, answers, strict=False):
                    self._record(duty, answer, began)
                    if answer.has_failed and target.kind is not ProbeKind.CHECK:
                        interval_s = RETRY_S
            await asyncio.sleep(began + interval_s - time.monotonic())

    async def _sample(self, job: Job) -> list[ProbeAnswer]:
        target = job[0].target
        plan = self.plan
        if target.kind is ProbeKind.ZOOKEEPER:
            servers = sum(each.kind is ProbeKind.ZOOKEEPER for each in plan.expected.targets)
            return await self._sampler.ask(
                ServerQuery(target, plan.zookeeper_tls, servers > 1, plan.checks_membership)
            )
        if target.kind is not ProbeKind.CHECK:
            return await self._run_batch(job)
        if target.host not in plan.checks:
            return []  # The configuration has just changed.
        names = {"HAMGR_NODE": self._node, "HAMGR_GROUP": target.group, "HAMGR_CHECK": target.host}
        sample = await self._sampler.sample(plan.checks[target.host], names, target.group)
        answer = ProbeAnswer(error=sample.error, is_busy=sample.is_busy)
        return [] if sample.latency_s is None else [answer]

    def _record(self, duty: Duty, answer: ProbeAnswer, began: float) -> None:
        if not duty.expects_answer and answer.has_failed:
            answer.error = ""
        result = self._results.setdefault(duty, _Result(answer))
        is_same = answer.pending_after and answer.pending_after == result.answer.pending_after
        result.pending_samples = result.pending_samples + 1 if is_same else 1
        if result.pending_samples >= STALL_SAMPLES:
            answer.error = "it has stopped completing requests, and needs a restart"
        is_local = duty.target.host in self.plan.rings.get(self._node, ())
        if result.pending_samples == STALL_SAMPLES and is_local:
            self.on_stalled_server()
        result.answer = answer
        result.at = time.monotonic()
        if answer.has_failed:
            result.failures += 1
            result.failing_since = result.failing_since or began
            if result.failures == duty.target.fall:
                log.info("the probe %s fails: %s", duty.target.name, answer.error)
            return
        if result.failures >= duty.target.fall and not answer.is_skipped:
            log.info("the probe %s passes again", duty.target.name)
        # Have the holder announce a VIP that answers again. If it has moved meanwhile, the
        # announcements were lost too, and clients would still use the former holder's MAC address.
        if result.failures and duty.target.kind in _VIP_KINDS and not answer.is_skipped:
            self._network.request_announcement(duty.target.group)
        result.failures = 0
        result.failing_since = None
        result.passed_at = None if answer.is_skipped else result.at

    async def _run_batch(self, job: Job) -> list[ProbeAnswer]:
        """Probe the VIPs and ports, and the observers that complain about a VIP."""
        interfaces = self._network.interfaces({each.target.host.partition("%")[0] for each in job})

        def interface(target: Target) -> str:
            return interfaces.get((target.group, target.host.partition("%")[0]), "")

        questions = [
            Question(each.target, interface(each.target), each.expects_answer) for each in job
        ]
        peers = [
            (node, complaint)
            for name, placement in self._placements.items()
            if self._node in placement.observers
            for node, complaint in self._groups[name].complaints(placement.epoch, time.monotonic())
            if complaint.source
        ]
        questions += (
            Question(
                Target(kind=each.target.kind, host=each.source),
                interface(each.target),
                expects_answer=False,
            )
            for _, each in peers
        )
        answers = await self._sampler.ask(ProbeBatch(tuple(questions), self._node, self.plan.rings))
        reached = [
            peer for peer, each in zip(peers, answers[len(job) :], strict=True) if not each.error
        ]
        by_group = defaultdict[GroupName, dict[Target, ProbeAnswer]](dict)
        for duty, answer in zip(job, answers, strict=False):
            by_group[duty.target.group][duty.target] = answer
        for name, own in by_group.items():
            self._judge(name, own, reached)
        return answers

    def _judge(
        self,
        name: GroupName,
        answers: dict[Target, ProbeAnswer],
        reached: list[tuple[NodeName, Complaint]],
    ) -> None:
        """Complain to the holder and the other observers if a VIP of a group is unreachable."""
        placement = self._placements.get(name)
        group = self._groups[name]
        if placement is None or placement.holder in ("", self._node):
            return
        passed = [target for target, answer in answers.items() if not answer.error]
        serving = {target.host for target in passed if target.kind is ProbeKind.PORT}
        for target, answer in answers.items():
            if target.kind in _VIP_KINDS and answer.has_failed and target.host not in serving:
                reaches = tuple(node for node, each in reached if each.target == target)
                complaint = group.failed(
                    target,
                    placement,
                    answer.source,
                    reaches,
                    self.plan.move_after_s,
                    time.monotonic(),
                )
                for node in {placement.holder, *placement.observers} - {self._node}:
                    self._channel.send(node, Topic.COMPLAINT, complaint)
                return
        if passed:
            group.passed(passed)

    def _on_complaint(self, sender: NodeName, complaint: Complaint) -> None:
        if complaint.target.group in self.plan.nodes:
            self._groups[complaint.target.group].receive(sender, complaint, time.monotonic())


def placements(
    plan: ProbePlan, topology: ClusterTopology
) -> Iterator[tuple[GroupName, ProbedGroup]]:
    """Yield the placement of each probed group, unless the group is starting or stopping."""
    for name in dict.fromkeys(each.group for each in plan.expected.targets if each.group):
        instances = topology.instances(name)
        granted = max(instances or (), key=lambda each: each.epoch, default=None)
        if instances is None or (granted and granted.epoch and not granted.up):
            continue
        holder, epoch = (granted.node, granted.epoch) if granted and granted.epoch else ("", 0)
        candidates = dict.fromkeys((*plan.nodes[name], *plan.voters))
        others = [node for node in candidates if node != holder and node in topology.reachable]
        active = tuple(each.node for each in instances if each.up)
        yield name, ProbedGroup(holder, epoch, tuple(others[:OBSERVERS_MAX]), active)


def jobs(
    node: NodeName,
    plan: ProbePlan,
    placed: Mapping[GroupName, ProbedGroup],
    reachable: tuple[NodeName, ...],
) -> Iterator[Job]:
    """Yield the probes that a node has to send."""
    swept = []
    for index, target in enumerate(plan.expected.targets):
        if target.kind is ProbeKind.ZOOKEEPER:
            hosts = [each for each in reachable if target.host in plan.rings.get(each, ())]
            nodes = hosts or [each for each in plan.voters if each in reachable]
            if nodes and nodes[index % len(nodes)] == node:
                yield (Duty(target),)
        elif placement := placed.get(target.group):
            holder, epoch, observers, active = placement
            # The only node of a group may also be the only one on its network.
            is_only_node = plan.nodes[target.group] == (node,)
            observes = is_only_node or (node in observers and node != target.node)
            if target.kind is ProbeKind.ARP and (observes or node == holder):
                swept.append(Duty(target, epoch, expects_answer=holder not in ("", node)))
            elif target.kind is ProbeKind.CHECK and observes:
                yield (Duty(target, epoch),)
            elif observes and (target.node in active if target.node else holder):
                swept.append(Duty(target, epoch))
    if swept:
        yield tuple(swept)
