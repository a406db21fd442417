"""Safety invariants, checked against the simulated kernels and services after every step.

At most one node is active for a group. Each epoch is granted once and used in order. No node is
active after its lease has expired. An overlap is tolerated for a bounded time if a host was paused,
or if both its agent and its deadman were dead or frozen (see docs/developer/protocol.md). Such
overlaps are counted separately.
"""

from msgspec import Struct

from hamgr.engine.inspect import snapshot
from hamgr.model.effects import Effect, RunDevice, Write
from hamgr.model.events import Event, HeartbeatReceived
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import PLAN, ConfigRecord, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, Duration, Epoch, GroupName, Instant, NodeName
from tests.simulator.checks.availability import AvailabilityChecker
from tests.simulator.checks.convergence import ConvergenceChecker
from tests.simulator.checks.growth import leftovers, oversized_records
from tests.simulator.checks.lease_model import LeaseModel
from tests.simulator.checks.safety import SafetyChecker
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.config_changes import spec_of
from tests.simulator.hosts.deadman import LATENESS_MAX
from tests.simulator.hosts.environment import HostObserver
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.zookeeper import Commit
from tests.simulator.versions import lost_fields

SLACK: Duration = LATENESS_MAX + 2 * MILLISECOND
"""The time allowed from lease expiry to VIP removal: the deadman's delay plus netlink."""


NEEDLESS_FAILOVERS_MAX = 0
"""The number of failovers away from healthy nodes that a run may have."""


class InvariantViolated(Exception):
    """An invariant was violated. Raising this ends the run."""


class Violation(Struct, frozen=True):
    """A violated invariant, with the world time and a description."""

    kind: str
    at: Instant
    text: str


class RunResult(Struct, frozen=True, kw_only=True):
    """The result and statistics of one run."""

    seed: int
    name: str
    violations: tuple[Violation, ...]
    activations: int
    by_successors: int
    """Activations under an epoch that the plan still assigned to the successor."""
    overlaps: int
    """The number of times that two nodes were active within a tolerated window."""
    downtime: Duration
    """The longest downtime of a runnable group during the recovery period."""
    steps: int
    duration: Duration
    needless_failovers: int = 0
    """The number of failovers away from a healthy node in a healthy majority."""
    counts: dict[str, int]
    """Occurrences of each fault kind, incident and log reason."""


class InvariantChecker(HostObserver):
    """Checks the invariants of one run."""

    def __init__(self, world: ScenarioCluster) -> None:
        self.world = world
        self.violations: list[Violation] = []
        self.activations = 0
        self.by_successors = 0
        self.overlaps = 0
        self.convergence: ConvergenceChecker | None = None
        self._lease_models: dict[NodeName, LeaseModel] = {
            node.name: LeaseModel(node.name, world.spec.timing) for node in world.spec.nodes
        }
        self._active: dict[GroupName, list[Host]] = {}
        self._epochs: dict[tuple[GroupName, Epoch], tuple[NodeName, int]] = {}
        self._highest_epochs: dict[GroupName, Epoch] = {}
        self._was_maintained: set[GroupName] = set()
        """Groups that have been in maintenance, during which a grant survives an agent restart."""
        self._plan: Plan | None = None
        self._resume_deadlines: dict[NodeName, Instant] = {}
        self._superseded_at: dict[tuple[NodeName, GroupName], Instant] = {}
        """The time at which a resumed host first received a higher epoch for each group."""
        self._lease_checks: set[tuple[NodeName, GroupName]] = set()
        self.safety = SafetyChecker(world, self.violate)
        self.availability = AvailabilityChecker(world, self.violate)
        self._applied(world.spec)

    def note_violation(self, kind: str, text: str) -> None:
        """Record a violation without ending the run."""
        self.violations.append(Violation(kind, self.world.now, text))
        self.world.note("", f"VIOLATION {kind}: {text}")

    def violate(self, kind: str, text: str) -> None:
        """Record a violation and end the run by raising `InvariantViolated`."""
        self.note_violation(kind, text)
        raise InvariantViolated(text)

    def on_incarnation(self, node: NodeName) -> None:
        """Handle a new run of the node's agent: forget the node's lease, and check that groups in
        maintenance were left running.
        """
        self._lease_models[node].on_incarnation()
        self.safety.on_incarnation(self.world.hosts[node])

    def on_heartbeat(self, node: NodeName, heartbeat: Heartbeat) -> None:
        """Check a heartbeat that the node sends."""
        self._lease_models[node].on_heartbeat(heartbeat)
        self.safety.on_heartbeat(self.world.hosts[node], heartbeat)

    def on_effect(self, node: NodeName, effect: Effect) -> None:
        """Check the invariants before a node executes an action on a group's VIPs or services."""
        self.safety.on_effect(self.world.hosts[node], effect)

    def on_write(self, node: NodeName, write: Write) -> None:
        """Record a transaction that the node sends to ZooKeeper."""
        host = self.world.hosts[node]
        self._lease_models[node].on_write(write, host.clock.now())
        self.safety.on_write(host, write)

    def on_event(self, node: NodeName, event: Event) -> None:
        """Record an event before the node's engine handles it."""
        self._lease_models[node].on_event(event)
        if isinstance(event, HeartbeatReceived):
            self.safety.on_heartbeat_received(event.heartbeat)
            if node in self._resume_deadlines:
                self._note_higher_epoch(self.world.hosts[node], event.heartbeat)

    def on_resources_lost(self, node: NodeName) -> None:
        """Record that a fault has removed the node's VIPs or services."""
        self.safety.on_resources_lost(self.world.hosts[node])

    def has_valid_lease(self, node: NodeName) -> bool:
        """Return whether the node's original machine may have a lease."""
        host = self.world.hosts[node]
        return host.powered and self._has_lease(host, 0)

    def on_claim_unanswered(self, node: NodeName) -> None:
        """Check that a fault explains why a duplicate's claim has not been refused."""
        if self.availability.is_fault_free():
            self.violate("displaced", f"no node refuses the claim of a duplicate of {node}")

    def on_replaced(self, node: NodeName, is_live: bool) -> None:
        """Check a duplicate's attempt to overwrite the node's member record, which may be live."""
        if is_live and self.has_valid_lease(node):
            self.violate("displaced", f"a duplicate joins as {node}, which has a lease")
        self.availability.replaced()

    def on_duplicate_start(self, node: NodeName, group: GroupName) -> None:
        """Check that a group that starts on a duplicate of the node runs nowhere else."""
        for host in self._active[group]:
            if not self._is_tolerated(host, group):
                self.violate("two active", f"{host.name} and a duplicate of {node} run {group}")

    def _note_higher_epoch(self, host: Host, heartbeat: Heartbeat) -> None:
        """Note when a host hears that another node runs one of its groups with a newer fencing
        token.

        A host that resumes from a pause must then stop the group, even if its lease still seems
        valid (protocol rule 11).
        """
        for report in heartbeat.groups:
            managed = host.agent.engine.controller.groups.get(report.group) if host.agent else None
            if managed is None or not 0 < managed.local.epoch < report.epoch:
                continue
            if (
                not self.world.stop_within[report.group]
                and (host.name, report.group) not in self._superseded_at
            ):
                self._superseded_at[host.name, report.group] = self.world.now
                self.world.scheduler.after(SLACK + 2, self._check_overlap, report.group)

    def on_fence_start(self, node: NodeName, target: NodeName) -> None:
        """Check that fencing is still needed when its delay has passed and the power-off begins."""
        self.safety.on_fence_start(self.world.hosts[node], target)

    def on_fence_request(self, node: NodeName, fence: RunDevice) -> None:
        """Check that the fencing node has a lease and is not fencing itself."""
        host = self.world.hosts[node]
        self.world.note(node, f"FENCE {fence.node}")
        if fence.node == host.name:
            self.violate("fence", f"{host.name} fences itself")
        if not self._has_lease(host, 0):
            self.violate("fence", f"{host.name} fences {fence.node} without a lease")
        self.safety.on_fence_request(host, fence, self._has_lease(self.world.hosts[fence.node], 0))

    def on_fenced(self, node: NodeName) -> None:
        """Record that a fence device has powered off a host."""
        self.availability.fenced(node)
        if self.convergence is not None:
            self.convergence.fenced += 1

    def on_start(self, node: NodeName, group: GroupName, epoch: Epoch) -> None:
        """Check that a node starts a group with a valid lease and a unique, current epoch (fencing
        token).
        """
        host = self.world.hosts[node]
        self.world.note(host.name, f"START {group} epoch {epoch}")
        assert host.agent is not None
        self._check_epoch_unique(group, epoch, host.name, host.agent.incarnation)
        self.safety.check_manual_instances(group, f"{node} starts {group}", node)
        top = self._highest_epochs.get(group, 0)
        if epoch < top and not self._is_tolerated(host, group):
            self.violate(
                "epoch order",
                f"{host.name} starts {group} under epoch {epoch} after epoch {top} was in use",
            )
        if epoch > top:
            self._highest_epochs[group] = epoch
            self.activations += 1
            self.availability.started(group, host.name)
            planned = self._plan.groups.get(group) if self._plan is not None else None
            if (
                planned is not None
                and planned.successor is not None
                and planned.successor.epoch == epoch
            ):
                self.by_successors += 1
        if not self._is_tolerated(host, group) and not self._has_lease(host, 0):
            self.violate("lease", f"{host.name} starts {group} without a lease")
        self.on_group_change(node, group)

    def on_group_change(self, node: NodeName, group: GroupName) -> None:
        """Check a group after its VIPs or services have changed on the node."""
        host = self.world.hosts[node]
        active, is_active = self._active[group], host.active(group)
        if is_active and host not in active:
            active.append(host)
            self.world.note(host.name, f"ACTIVE {group}")
            self._check_lease_later(host, group)
            self._check_overlap(group)
        elif not is_active and host in active:
            active.remove(host)
            self.availability.stopped(group)
            self.world.note(host.name, f"INACTIVE {group}")
        if self.convergence is not None:
            self.convergence.update(group)

    def on_host_change(self, node: NodeName) -> None:
        """Check that no group runs twice or without a lease after a host's power or process state
        changed.
        """
        host = self.world.hosts[node]
        if host.resumed_at == self.world.now:
            lease_model = self._lease_models[host.name]
            now = host.clock.now()
            until = max(now + lease_model.lease, lease_model.deadline(self._voters()))
            self._resume_deadlines[host.name] = host.clock.world(until)
            for group in self._active:
                self._superseded_at.pop((host.name, group), None)
        for group in self._active:
            if self.convergence is not None:
                self.convergence.update(group)
            if host in self._active[group]:
                self._check_lease_later(host, group)
                self._check_overlap(group)

    def on_commit(self, commit: Commit) -> None:
        """Check a transaction that ZooKeeper has committed."""
        if self.convergence is not None:
            self.convergence.on_commit(commit)
        self.safety.on_commit(commit)
        for path, stored in commit.changed:
            if path == PLAN and isinstance(stored.record, Plan):
                self._check_plan(stored.record)
                lost = lost_fields(self._plan, commit, stored.record)
                if lost:
                    self.violate("plan", lost)
                self._plan = stored.record
            if isinstance(stored.record, ConfigRecord):
                self._applied(spec_of(stored.record))

    def _applied(self, spec: ClusterSpec) -> None:
        """Make `spec` the configuration against which the cluster is checked."""
        self.world.configure(spec)
        for group in spec.groups:
            self._active.setdefault(group.name, [])
            if self.convergence is not None:
                self.convergence.update(group.name)

    def begin_recovery(self) -> ConvergenceChecker:
        """Begin checking that the cluster stabilizes after the last fault; return the checker."""
        self.availability.faults_ended = True
        self.convergence = ConvergenceChecker(self.world, self.safety.services, self.has_zk_lease)
        return self.convergence

    def end_recovery(self) -> None:
        """Run the end-of-run checks and record their violations."""
        assert self.convergence is not None
        for kind, text in self.convergence.violations():
            self.note_violation(kind, text)
        for text in oversized_records(self.world):
            self.note_violation("growth", text)
        dead = [host.name for host in self.world.hosts.values() if host.stays_down]
        for text in leftovers(self.world, dead):
            self.note_violation("leftover", text)
        if self.availability.needless_failovers > NEEDLESS_FAILOVERS_MAX:
            self.note_violation(
                "needless failover",
                f"{self.availability.needless_failovers} failovers away from healthy nodes",
            )

    def result(self) -> RunResult:
        """Return the result of the run."""
        scenario = self.world.scenario
        return RunResult(
            seed=scenario.seed,
            name=scenario.name,
            violations=tuple(self.violations),
            activations=self.activations,
            by_successors=self.by_successors,
            overlaps=self.overlaps,
            downtime=self.convergence.longest_downtime if self.convergence is not None else 0,
            steps=self.world.scheduler.steps,
            duration=self.world.now,
            counts={**self.world.counts, f"incident {scenario.name}": 1},
        )

    def has_zk_lease(self, node: NodeName) -> bool:
        """Return whether the node currently has a valid lease that it renews through ZooKeeper."""
        return self._lease_models[node].has_zk_lease(self.world.hosts[node].clock.now())

    def lane(self, host: Host) -> str:
        """Return a compact summary of a node for the timeline, such as `M####. 2- a`.

        The letter says how the lease is renewed: M by heartbeat acknowledgements, C through
        ZooKeeper, - if it has expired. Each # is a fifth of the lease remaining. The digits are the
        reachable peers, and the last field lists the active groups (a is the first).
        """
        names, peers = list(self.world.hosts), self._reachable_peers(host)
        reachable = "".join(
            str(number) if name in peers else "-"
            for number, name in enumerate(names, 1)
            if name != host.name
        )
        groups = "".join(
            chr(ord("a") + number) if host in active else "."
            for number, active in enumerate(self._active.values())
        )
        return f"{self._lease_gauge(host)} {reachable} {groups}"

    def _lease_gauge(self, host: Host) -> str:
        if not host.powered:
            return "off..."
        now, timing = host.clock.now(), self.world.spec.timing
        has_zk_lease = self._lease_models[host.name].has_zk_lease(now)
        whole = timing.zk_lease_validity if has_zk_lease else timing.lease
        left = min(5, max(0, -(-5 * (self._deadline(host) - now) // whole)))
        letter = "C" if has_zk_lease else "M" if left else "-"
        return letter + "#" * left + "." * (5 - left)

    def _reachable_peers(self, host: Host) -> list[NodeName]:
        if not host.powered or host.agent is None or host.agent.engine is None:
            return []
        failure_timeout = self.world.spec.timing.failure_timeout
        return [
            peer.node
            for peer in snapshot(host.agent.engine, host.clock.now()).peers
            if peer.last_seen_ago is not None and peer.last_seen_ago < failure_timeout
        ]

    def _voters(self) -> tuple[NodeName, ...]:
        return self._plan.voters.names if self._plan is not None else self.world.spec.voters

    def _deadline(self, host: Host) -> Instant:
        lease_model = self._lease_models[host.name]
        former = self._plan.voters.outgoing if self._plan is not None else ()
        deadline = lease_model.deadline(self._voters())
        return max(deadline, lease_model.deadline(former)) if former else deadline

    def _has_lease(self, host: Host, slack: Duration) -> bool:
        return host.clock.now() <= self._deadline(host) + slack

    def _tolerated_until(self, host: Host, group: GroupName) -> Instant:
        """Return the simulated time by which a host that was paused or frozen must have stopped the
        group.

        Until then, it is no violation if the group is still active there.
        """
        grace = SLACK + self.world.stop_within[group]
        resume_deadline = self._resume_deadlines.get(host.name, -1)
        resume_deadline = min(
            resume_deadline, self._superseded_at.get((host.name, group), resume_deadline)
        )
        ends = [at + grace for at in (host.guarded_since, resume_deadline) if at >= 0]
        return max(ends, default=-1)

    def _is_tolerated(self, host: Host, group: GroupName) -> bool:
        return (
            host.paused
            or host.unguarded
            or host.power_off_pending
            or self.world.now <= self._tolerated_until(host, group)
        )

    def _check_overlap(self, group: GroupName) -> None:
        active = self._active[group]
        if len(active) < 2:
            return
        culprits = [host for host in active if not self._is_tolerated(host, group)]
        names = ", ".join(host.name for host in active)
        if len(culprits) > 1:
            self.violate("two active", f"{names} are active for {group}")
        self.overlaps += 1
        for host in active:
            ends = self._tolerated_until(host, group)
            if host not in culprits and ends >= self.world.now:
                self.world.scheduler.at(ends + 1, self._check_overlap, group)

    def _check_lease_later(self, host: Host, group: GroupName) -> None:
        if (host.name, group) not in self._lease_checks:
            self._lease_checks.add((host.name, group))
            self._check_lease(host, group)

    def _check_lease(self, host: Host, group: GroupName) -> None:
        if not host.active(group) or host.paused or host.unguarded or host.power_off_pending:
            self._lease_checks.discard((host.name, group))
            return
        slack = SLACK + self.world.stop_within[group]
        due = max(
            host.clock.world(self._deadline(host)) + slack, self._tolerated_until(host, group)
        )
        if due < self.world.now and group not in self._was_maintained:
            self.violate("lease", f"{host.name} is active for {group} after its lease expired")
        self.world.scheduler.at(
            max(due, self.world.now) + MILLISECOND, self._check_lease, host, group
        )

    def _check_epoch_unique(
        self, group: GroupName, epoch: Epoch, node: NodeName, incarnation: int
    ) -> None:
        first = self._epochs.setdefault((group, epoch), (node, incarnation))
        if first == (node, incarnation) or (first[0] == node and group in self._was_maintained):
            return
        self.violate(
            "epoch twice",
            f"epoch {epoch} of {group} was granted to {first[0]} (incarnation {first[1]}) "
            f"and to {node} (incarnation {incarnation})",
        )

    def is_next_revision(self, before: Plan, plan: Plan) -> bool:
        """Return whether the revision of `plan` may follow that of `before`."""
        return plan.revision == before.revision + 1

    def _check_plan(self, plan: Plan) -> None:
        before = self._plan
        if before is not None and not self.is_next_revision(before, plan):
            self.violate("plan", f"revision {plan.revision} follows {before.revision}")
        for name, group in plan.groups.items():
            if group.maintenance.value != "off":
                self._was_maintained.add(name)
            for grant in group.grants:
                self._check_epoch_unique(name, grant.epoch, grant.node, grant.incarnation)
                if grant.epoch > group.max_epoch:
                    self.violate("plan", f"{name}: epoch {grant.epoch} exceeds the highest epoch")
            former = before.groups.get(name) if before is not None else None
            if former is not None and group.max_epoch < former.max_epoch:
                self.violate("plan", f"{name}: the highest epoch decreased to {group.max_epoch}")
