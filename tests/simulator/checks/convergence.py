"""Checks that the cluster converges during the recovery period, after all faults have ended.

Every group must be served by one node, and ZooKeeper writes must cease. The recovery period allows
for a ZooKeeper election, the expiry of ZooKeeper leases, warm-up, and a fence attempt that fails.
"""

from collections.abc import Callable, Iterator

from hamgr.engine.inspect import snapshot
from hamgr.model.records import MEMBERS, REQUESTS
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import GroupSpec
from hamgr.model.types import SECOND, Duration, GroupName, Instant, NodeName, Role
from hamgr.placement.constraints import may_be_moved
from tests.simulator.checks.service_safety import ServiceChecker
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.zookeeper import Commit

RECOVERY_MIN: Duration = 10 * SECOND
"""The minimum recovery period. It covers an election, lease expiry and the operator's requests."""
SETTLED: Duration = 4 * SECOND
"""The run ends early once all groups are served and nothing has changed for this long."""
RETURN_AFTER_REORDERING = "return from a fallback that reordering has caused"
_FALLBACK_MAX: Duration = 3 * SECOND // 2


class ConvergenceChecker:
    """Checks that the cluster returns to a stable, working state after the last fault has ended."""

    def __init__(
        self,
        world: ScenarioCluster,
        services: ServiceChecker,
        has_zk_lease: Callable[[NodeName], bool],
    ) -> None:
        self._world = world
        self._services = services
        self._has_zk_lease = has_zk_lease
        self.began: Instant = world.now
        self.longest_downtime: Duration = 0
        self.fenced = 0
        """The number of hosts that slow fence devices powered off after the faults had ended."""
        groups = [group for group in world.group_names() if not _is_clone(world, group)]
        self._down_since: dict[GroupName, Instant] = dict.fromkeys(groups, world.now)
        self._served_by: dict[GroupName, NodeName] = {}
        self._changes: dict[GroupName, list[NodeName]] = {}
        self._written: list[tuple[Instant, str]] = []
        self._history: list[tuple[Instant, NodeName]] = []
        for group in groups:
            self.update(group)

    def update(self, group: GroupName) -> None:
        """Record which node serves the group now."""
        if _is_clone(self._world, group):
            return
        nodes = [host.name for host in self._world.hosts.values() if host.serving(group)]
        before = self._served_by.get(group, "")
        # A host that resumes while another one serves the group is an overlap, not a move.
        serving = before if before in nodes else next(iter(nodes), "")
        if serving == before:
            return
        now = self._world.now
        self._served_by[group] = serving
        self._history.append((now, serving))
        if serving:
            since = self._down_since.pop(group, now)
            self.longest_downtime = max(self.longest_downtime, now - since)
            changes = self._changes.setdefault(group, [])
            if now - self.began < self._world.spec.timing.failure_timeout:
                changes.clear()  # a host that has just resumed may serve for a moment longer
            if not changes or changes[-1] != serving:
                changes.append(serving)
        else:
            self._down_since[group] = now

    def on_commit(self, commit: Commit) -> None:
        """Record a ZooKeeper transaction as a sign that the cluster is still changing.

        Transactions that only renew a lease or update operator requests are ignored.
        """
        paths = [path for path, _ in commit.changed]
        if commit.by in self._world.hosts and all(path.startswith(f"{MEMBERS}/") for path in paths):
            if self._has_zk_lease(commit.by):
                return
            if self._follows_reordering(commit.by):
                self._world.counts[RETURN_AFTER_REORDERING] += 1
                return
        if not all(path.startswith(REQUESTS) for path in paths):
            self._written.append((self._world.now, f"{commit.by} wrote {', '.join(paths)}"))

    def _follows_reordering(self, node: NodeName) -> bool:
        """Return whether a node's datagrams were just reordered, long after the last fault.

        The network does that without a fault too. An overtaken heartbeat counts as lost, so one of
        two voters then falls back to a ZooKeeper lease (limitation L503).
        """
        overtook_at = self._world.network.overtook_at.get(node, 0)
        is_recent = self._world.now - overtook_at < _FALLBACK_MAX
        return is_recent and overtook_at > self.began + RECOVERY_MIN

    def settled(self) -> bool:
        """Return whether all groups are up and the cluster has not changed for the `SETTLED`
        period.
        """
        now = self._world.now
        down = [group for group in self._down_since if self._expected(group)]
        last_write = max((at for at, _ in self._written), default=self.began)
        last_change = max((at for at, _ in self._history), default=self.began)
        missing = any(self._services.missing_services())
        return not down and not missing and now - max(last_write, last_change) >= SETTLED

    def violations(self) -> list[tuple[str, str]]:
        """Return (kind, message) for each way in which the cluster has not converged."""
        violations: list[tuple[str, str]] = []
        now = self._world.now
        for group, since in self._down_since.items():
            if self._expected(group):
                self.longest_downtime = max(self.longest_downtime, now - since)
                violations.append(
                    ("downtime", f"{group} has been down for {(now - since) / SECOND:.1f} s")
                )
        for group, nodes in self._changes.items():
            # Allow one move for recovery, one for the placement policy, and one per late fence.
            spec = self._world.spec.group(group)
            by_policy = int(spec is not None and may_be_moved(self._world.spec, spec))
            if len(nodes) > 2 + by_policy + self.fenced:
                violations.append(
                    ("flapping", f"{group} moved {' → '.join(nodes)} after the faults ended")
                )
        violations += [("constraint", text) for text in self._constraint_violations()]
        violations += [("stale suspicion", text) for text in self._stale_suspicions()]
        violations += [("not running", text) for text in self._services.missing_services()]
        late = [text for at, text in self._written if at > now - SETTLED]
        if late:
            violations.append(
                ("late writes", f"{len(late)} writes at the end of the run; the last: {late[-1]}")
            )
        return violations

    def _constraint_violations(self) -> Iterator[str]:
        """Yield a message for each violated colocation or anti-colocation constraint."""
        for spec in self._world.spec.groups:
            here = self._served_by.get(spec.name, "")
            for constraint in spec.colocate_with:
                there = self._served_by.get(constraint.group, "")
                if here and here != there and not _is_clone(self._world, constraint.group):
                    yield f"{spec.name} is on {here}, but {constraint.group} is not"
            for constraint in spec.anti_colocate_with:
                there = self._served_by.get(constraint.group, "")
                if there and (
                    here == there or (spec.clone and self._runs_any_service(spec, there))
                ):
                    yield f"{spec.name} and {constraint.group} are both on {there}"

    def _runs_any_service(self, spec: GroupSpec, node: NodeName) -> bool:
        services = self._world.hosts[node].services
        return not all(
            services.is_in(spec.name, service.name, Role.STOPPED) for service in spec.services
        )

    def _may_be_nowhere(self, spec: GroupSpec) -> bool:
        """Return whether constraints could legitimately keep the group from running anywhere."""
        served = self._served_by
        return (
            any(not served.get(constraint.group, "") for constraint in spec.colocate_with)
            or any(constraint.group in served for constraint in spec.anti_colocate_with)
            or any(not served.get(name, "") for name in spec.start_after)
        )

    def _stale_suspicions(self) -> list[str]:
        """Return a message for each voter that still treats a reachable node as failed (protocol
        rule 19).
        """
        failure_timeout, plan = self._world.spec.timing.failure_timeout, self._world.plan()
        voting = plan.voters.voting if plan is not None else ()
        return [
            f"{snapshot.node} still suspects {peer.node}, which is reachable"
            for snapshot in self._snapshots()
            if snapshot.node in voting
            for peer in snapshot.peers
            if peer.suspected
            and peer.last_seen_ago is not None
            and peer.last_seen_ago < failure_timeout
        ]

    def _snapshots(self) -> list[Snapshot]:
        return [
            snapshot(host.agent.engine, host.clock.now())
            for host in self._world.hosts.values()
            if host.agent is not None and host.agent.engine is not None
        ]

    def _expected(self, group: GroupName) -> bool:
        spec = self._world.spec.group(group)
        if spec is None or spec.clone or self._may_be_nowhere(spec):
            return False
        plan = self._world.plan()
        standby = plan.standby if plan is not None else ()
        blocked = any(
            view.name == group and view.phase == "failed"
            for snapshot in self._snapshots()
            for view in snapshot.groups
        )
        occupied = [
            self._served_by.get(other) for other in self._world.spec.anti_colocated.get(group, ())
        ]
        nodes = [
            node
            for node in spec.nodes
            if self._world.hosts[node].powered and node not in standby and node not in occupied
        ]
        return bool(nodes) and not blocked


def _is_clone(world: ScenarioCluster, name: GroupName) -> bool:
    group = world.spec.group(name)
    return group is not None and group.clone
