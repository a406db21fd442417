"""Safety invariants, checked against the simulated kernels and services after every step.

At most one node is active for a group. Each epoch is granted once and used in order. No node is
active after its lease has expired. An overlap is tolerated for a bounded time if a host was paused,
or if both its agent and its deadman were dead or frozen (see docs/reference/protocol.md). Such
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
from hamgr.simulation.availability import Wellness
from hamgr.simulation.cluster import SimulatedCluster
from hamgr.simulation.convergence import Peace
from hamgr.simulation.deadman import LATENESS_MAX
from hamgr.simulation.documents import spec_of
from hamgr.simulation.growth import grown_records, left_over
from hamgr.simulation.host import Host
from hamgr.simulation.lease_model import LeaseTwin
from hamgr.simulation.safety import Conduct
from hamgr.simulation.versions import lost_fields
from hamgr.simulation.zookeeper import Commit

SLACK: Duration = LATENESS_MAX + 2 * MILLISECOND
"""The time allowed from lease expiry to VIP removal: the deadman's delay plus netlink."""


UNNEEDED_MAX = 0
"""The number of failovers away from healthy nodes that a run may have."""


class Violated(Exception):
    """An invariant was violated. Raising this ends the run."""


class Violation(Struct, frozen=True):
    """A violated invariant, with the world time and a description."""

    kind: str
    at: Instant
    text: str


class Verdict(Struct, frozen=True, kw_only=True):
    """The result and statistics of one run."""

    seed: int
    name: str
    violations: tuple[Violation, ...]
    activations: int
    by_heirs: int
    """Activations under an epoch that the plan still assigned to the successor."""
    overlaps: int
    """The number of times that two nodes were active within a tolerated window."""
    dark: Duration
    """The longest downtime of a runnable group during the recovery period."""
    steps: int
    duration: Duration
    unneeded: int = 0
    """The number of failovers away from a healthy node in a healthy majority."""
    reached: dict[str, int]
    """Occurrences of each fault kind, incident and log reason."""


class Watch:
    """Checks the invariants of one run. Implements `environment.Observer`."""

    def __init__(self, world: SimulatedCluster) -> None:
        self.world = world
        self.violations: list[Violation] = []
        self.activations = 0
        self.by_heirs = 0
        self.overlaps = 0
        self.peace: Peace | None = None
        self._twins: dict[NodeName, LeaseTwin] = {
            node.name: LeaseTwin(node.name, world.spec.timing) for node in world.spec.nodes
        }
        self._active: dict[GroupName, list[Host]] = {}
        self._epochs: dict[tuple[GroupName, Epoch], tuple[NodeName, int]] = {}
        self._tops: dict[GroupName, Epoch] = {}
        self._loose: set[GroupName] = set()
        """Groups that have been in maintenance, during which a grant survives an agent restart."""
        self._plan: Plan | None = None
        self._woken_bounds: dict[NodeName, Instant] = {}
        self._told: dict[tuple[NodeName, GroupName], Instant] = {}
        """The time at which a resumed host first received a higher epoch for each group."""
        self._lease_checks: set[tuple[NodeName, GroupName]] = set()
        self.conduct = Conduct(world, self.violate)
        self.availability = Wellness(world, self.violate)
        self._applied(world.spec)

    def note_violation(self, kind: str, text: str) -> None:
        """Record a violation without ending the run."""
        self.violations.append(Violation(kind, self.world.now, text))
        self.world.note("", f"VIOLATION {kind}: {text}")

    def violate(self, kind: str, text: str) -> None:
        """Record a violation and end the run by raising `InvariantViolated`."""
        self.note_violation(kind, text)
        raise Violated(text)

    def on_incarnation(self, node: NodeName) -> None:
        """Reset the node's lease model and check that maintenance survived the restart."""
        self._twins[node].reborn()
        self.conduct.reborn(self.world.hosts[node])

    def on_heartbeat(self, node: NodeName, heartbeat: Heartbeat) -> None:
        """Check a heartbeat that the node sends."""
        self._twins[node].sent(heartbeat)
        self.conduct.sent(self.world.hosts[node], heartbeat)

    def on_effect(self, node: NodeName, effect: Effect) -> None:
        """Check an effect on a group's VIPs or services before it is executed."""
        self.conduct.does(self.world.hosts[node], effect)

    def on_write(self, node: NodeName, write: Write) -> None:
        """Record a transaction that the node sends to ZooKeeper."""
        host = self.world.hosts[node]
        self._twins[node].write_sent(write, host.clock.now())
        self.conduct.write_sent(host, write)

    def on_event(self, node: NodeName, event: Event) -> None:
        """Record an event before the node's engine handles it."""
        self._twins[node].seen(event)
        if isinstance(event, HeartbeatReceived) and node in self._woken_bounds:
            self._told_after_waking(self.world.hosts[node], event.heartbeat)

    def on_resources_lost(self, node: NodeName) -> None:
        """Record that a fault has removed the node's VIPs or services."""
        self.conduct.lost(self.world.hosts[node])

    def _told_after_waking(self, host: Host, heartbeat: Heartbeat) -> None:
        """Require a resumed host to stop on seeing a higher epoch, despite its lease (rule 11)."""
        for word in heartbeat.groups:
            rights = host.agent.engine.controller.groups.get(word.group) if host.agent else None
            if rights is None or not 0 < rights.local.epoch < word.epoch:
                continue
            if not self.world.stop_within[word.group] and (host.name, word.group) not in self._told:
                self._told[host.name, word.group] = self.world.now
                self.world.scheduler.after(SLACK + 2, self._judge, word.group)

    def on_fence_start(self, node: NodeName, target: NodeName) -> None:
        """Check that the node still needs the fence when its delay has passed."""
        self.conduct.cutting_off(self.world.hosts[node], target)

    def on_fence_request(self, node: NodeName, fence: RunDevice) -> None:
        """Check that the fencing node has a lease and is not fencing itself."""
        host = self.world.hosts[node]
        self.world.note(node, f"FENCE {fence.node}")
        if fence.node == host.name:
            self.violate("fence", f"{host.name} fences itself")
        if not self._has_lease(host, 0):
            self.violate("fence", f"{host.name} fences {fence.node} without a lease")
        self.conduct.fencing(host, fence, self._has_lease(self.world.hosts[fence.node], 0))

    def on_fenced(self, node: NodeName) -> None:
        """Record that a fence device has powered off a host."""
        self.availability.fenced(node)
        if self.peace is not None:
            self.peace.fenced += 1

    def on_start(self, node: NodeName, group: GroupName, epoch: Epoch) -> None:
        """Check the epoch and the lease under which the node starts a group."""
        host = self.world.hosts[node]
        self.world.note(host.name, f"START {group} epoch {epoch}")
        assert host.agent is not None
        self._own_epoch(group, epoch, host.name, host.agent.incarnation)
        top = self._tops.get(group, 0)
        if epoch < top and not self._excused(host, group):
            self.violate(
                "epoch order",
                f"{host.name} starts {group} under epoch {epoch} after epoch {top} was in use",
            )
        if epoch > top:
            self._tops[group] = epoch
            self.activations += 1
            self.availability.started(group, host.name)
            planned = self._plan.groups.get(group) if self._plan is not None else None
            if (
                planned is not None
                and planned.successor is not None
                and planned.successor.epoch == epoch
            ):
                self.by_heirs += 1
        if not self._excused(host, group) and not self._has_lease(host, 0):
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
            self._judge(group)
        elif not is_active and host in active:
            active.remove(host)
            self.availability.stopped(group)
            self.world.note(host.name, f"INACTIVE {group}")
        if self.peace is not None:
            self.peace.look(group)

    def on_host_change(self, node: NodeName) -> None:
        """Check all groups after a change that can open or close a tolerated overlap."""
        host = self.world.hosts[node]
        if host.woken_at == self.world.now:
            twin = self._twins[host.name]
            now = host.clock.now()
            until = max(now + twin.lease, twin.deadline(self._voters()))
            self._woken_bounds[host.name] = host.clock.world(until)
            for group in self._active:
                self._told.pop((host.name, group), None)
        for group in self._active:
            if self.peace is not None:
                self.peace.look(group)
            if host in self._active[group]:
                self._check_lease_later(host, group)
                self._judge(group)

    def committed(self, commit: Commit) -> None:
        """Check a transaction that ZooKeeper has committed."""
        if self.peace is not None:
            self.peace.committed(commit)
        self.conduct.committed(commit)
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
        world = self.world
        world.spec = spec
        world.known_groups |= {group.name: group for group in spec.groups}
        for group in spec.groups:
            self._active.setdefault(group.name, [])
            world.stop_within[group.name] = max(
                group.stop_within, world.stop_within.get(group.name, 0)
            )
            for host in self.world.hosts.values():
                host.services.learn(group)
            if self.peace is not None:
                self.peace.look(group.name)

    def begin_peace(self) -> Peace:
        """Start the convergence checks and return their checker."""
        self.availability.faults_ended = True
        self.peace = Peace(self.world, self.conduct.services, self.on_claim)
        return self.peace

    def end_peace(self) -> None:
        """Run the end-of-run checks and record their violations."""
        assert self.peace is not None
        for kind, text in self.peace.violations():
            self.note_violation(kind, text)
        for text in grown_records(self.world):
            self.note_violation("growth", text)
        dead = [host.name for host in self.world.hosts.values() if host.dead_for_good]
        for text in left_over(self.world, dead):
            self.note_violation("leftover", text)
        if self.availability.unneeded > UNNEEDED_MAX:
            self.note_violation(
                "needless failover",
                f"{self.availability.unneeded} failovers away from healthy nodes",
            )

    def verdict(self) -> Verdict:
        """Return the result of the run."""
        scenario = self.world.scenario
        return Verdict(
            seed=scenario.seed,
            name=scenario.name,
            violations=tuple(self.violations),
            activations=self.activations,
            by_heirs=self.by_heirs,
            overlaps=self.overlaps,
            dark=self.peace.longest_dark if self.peace is not None else 0,
            steps=self.world.scheduler.steps,
            duration=self.world.now,
            reached={**self.world.counts, f"incident {scenario.name}": 1},
        )

    def on_claim(self, node: NodeName) -> bool:
        """Return whether the node currently has a ZooKeeper lease."""
        return self._twins[node].on_claim(self.world.hosts[node].clock.now())

    def lane(self, host: Host) -> str:
        """Return a compact summary of a node for the timeline, such as `M####. 2- a`.

        The letter is the lease type: M for acks, C for ZooKeeper, - for expired. Each # is a fifth
        of the lease remaining. The digits are the reachable peers, and the last field lists the
        active groups (a is the first).
        """
        names = list(self.world.hosts)
        hears = "".join(
            str(number) if name in self._heard(host) else "-"
            for number, name in enumerate(names, 1)
            if name != host.name
        )
        groups = "".join(
            chr(ord("a") + number) if host in active else "."
            for number, active in enumerate(self._active.values())
        )
        return f"{self._bar(host)} {hears} {groups}"

    def _bar(self, host: Host) -> str:
        if not host.powered:
            return "off..."
        now, timing = host.clock.now(), self.world.spec.timing
        on_claim = self._twins[host.name].on_claim(now)
        whole = timing.zk_lease_validity if on_claim else timing.lease
        left = min(5, max(0, -(-5 * (self._deadline(host) - now) // whole)))
        letter = "C" if on_claim else "M" if left else "-"
        return letter + "#" * left + "." * (5 - left)

    def _heard(self, host: Host) -> list[NodeName]:
        if not host.powered or host.agent is None or host.agent.engine is None:
            return []
        detection = self.world.spec.timing.failure_timeout
        return [
            peer.node
            for peer in snapshot(host.agent.engine, host.clock.now()).peers
            if peer.last_seen_ago is not None and peer.last_seen_ago < detection
        ]

    def _voters(self) -> tuple[NodeName, ...]:
        return self._plan.voters.names if self._plan is not None else self.world.spec.voters

    def _deadline(self, host: Host) -> Instant:
        twin = self._twins[host.name]
        former = self._plan.voters.outgoing if self._plan is not None else ()
        deadline = twin.deadline(self._voters())
        return max(deadline, twin.deadline(former)) if former else deadline

    def _has_lease(self, host: Host, slack: Duration) -> bool:
        return host.clock.now() <= self._deadline(host) + slack

    def _excuse_ends(self, host: Host, group: GroupName) -> Instant:
        """Return the world time until which the group may stay active on a recovering host."""
        grace = SLACK + self.world.stop_within[group]
        woken = self._woken_bounds.get(host.name, -1)
        woken = min(woken, self._told.get((host.name, group), woken))
        ends = [at + grace for at in (host.helped_at, woken) if at >= 0]
        return max(ends, default=-1)

    def _excused(self, host: Host, group: GroupName) -> bool:
        return (
            host.paused
            or host.helpless
            or host.condemned
            or self.world.now <= self._excuse_ends(host, group)
        )

    def _judge(self, group: GroupName) -> None:
        active = self._active[group]
        if len(active) < 2:
            return
        culprits = [host for host in active if not self._excused(host, group)]
        names = ", ".join(host.name for host in active)
        if len(culprits) > 1:
            self.violate("two active", f"{names} are active for {group}")
        self.overlaps += 1
        for host in active:
            ends = self._excuse_ends(host, group)
            if host not in culprits and ends >= self.world.now:
                self.world.scheduler.at(ends + 1, self._judge, group)

    def _check_lease_later(self, host: Host, group: GroupName) -> None:
        if (host.name, group) not in self._lease_checks:
            self._lease_checks.add((host.name, group))
            self._check_lease(host, group)

    def _check_lease(self, host: Host, group: GroupName) -> None:
        if not host.active(group) or host.paused or host.helpless or host.condemned:
            self._lease_checks.discard((host.name, group))
            return
        slack = SLACK + self.world.stop_within[group]
        due = max(host.clock.world(self._deadline(host)) + slack, self._excuse_ends(host, group))
        if due < self.world.now and group not in self._loose:
            self.violate("lease", f"{host.name} is active for {group} after its lease expired")
        self.world.scheduler.at(
            max(due, self.world.now) + MILLISECOND, self._check_lease, host, group
        )

    def _own_epoch(self, group: GroupName, epoch: Epoch, node: NodeName, incarnation: int) -> None:
        first = self._epochs.setdefault((group, epoch), (node, incarnation))
        if first == (node, incarnation) or (first[0] == node and group in self._loose):
            return
        self.violate(
            "epoch twice",
            f"epoch {epoch} of {group} was granted to {first[0]} (incarnation {first[1]}) "
            f"and to {node} (incarnation {incarnation})",
        )

    def _check_plan(self, plan: Plan) -> None:
        before = self._plan
        if before is not None and plan.revision != before.revision + 1:
            self.violate("plan", f"revision {plan.revision} follows {before.revision}")
        for name, group in plan.groups.items():
            if group.maintenance.value != "off":
                self._loose.add(name)
            for grant in group.grants:
                self._own_epoch(name, grant.epoch, grant.node, grant.incarnation)
                if grant.epoch > group.max_epoch:
                    self.violate("plan", f"{name}: epoch {grant.epoch} exceeds the highest epoch")
            former = before.groups.get(name) if before is not None else None
            if former is not None and group.max_epoch < former.max_epoch:
                self.violate("plan", f"{name}: the highest epoch decreased to {group.max_epoch}")
