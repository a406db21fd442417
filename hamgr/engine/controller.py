"""Starts and stops the groups on this node according to its grants (rules 10 to 14, 21 and 22).

The engine passes each group event to `GroupController.handle`, and then calls `act`. `act`
compares every group with the plan, the lease and the peers' reports, and returns the effects that
are due.
"""

from collections import deque
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from hamgr.engine.dampening import Samples, assess
from hamgr.engine.dependencies import (
    colocation_step_down_reason,
    has_network_failure,
    is_serving,
    is_up,
    may_fail_back,
    may_step_down,
    must_stop_nonexclusive,
    start_wait_reason,
)
from hamgr.engine.eligibility import STEP_DOWN_WINDOW
from hamgr.engine.fallback import fallback_margin, may_fall_back
from hamgr.engine.fence_intents import (
    UncleanGrants,
    request_as_voter,
    request_for_stop_failures,
    request_for_strays,
)
from hamgr.engine.fencing import FenceIntents, Fencing
from hamgr.engine.grants import (
    is_successor_ready,
    is_superseded,
    own_eviction,
    own_grants,
    stop_reason,
)
from hamgr.engine.group import HostingMode, LocalGroup
from hamgr.engine.lease import LeaseManager
from hamgr.engine.maintenance import is_end_requested
from hamgr.engine.managed_group import ManagedGroup
from hamgr.engine.preparation import SHUTDOWN_REVISION, Preparation
from hamgr.engine.rings import RingMonitor
from hamgr.engine.unexpected_instances import stray_wait_reason
from hamgr.engine.view import ClusterView, is_stop_failed
from hamgr.model import events as ev
from hamgr.model.effects import Effect, Log, NotifyReplicas
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, GroupPlan, PreparationOrder
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    HANDOVER_ACTIONS,
    LEASED_STATES,
    NEVER,
    RESTART_PAUSE,
    Cause,
    Epoch,
    GroupName,
    Instant,
    LeaseState,
    Maintenance,
    RequestKind,
    RequestState,
)

GroupEvent = (
    ev.AddressesAdded
    | ev.AddressesRemoved
    | ev.AddressesDisturbed
    | ev.ServiceAnswered
    | ev.ServiceChanged
    | ev.ServiceScored
    | ev.ConditionChanged
    | ev.MaintenanceSaved
)

_PLANNED_STOPS = (Code.HANDOVER, Code.SHUTTING_DOWN)
"""Stops that no deadline forces, so that groups can stop in the reverse of their start order."""


class GroupController:
    """Drives all groups on this node, and the fencing that they need."""

    def __init__(self, view: ClusterView, lease: LeaseManager, next_id: Callable[[], int]) -> None:
        self._view = view
        self._lease_manager = lease
        self._next_id = next_id
        self.groups: dict[GroupName, ManagedGroup] = {}
        self.fencing = Fencing(view, next_id)
        self._rings = RingMonitor(view)
        self.is_admitted = False
        """Whether this machine may join as its node. Until then, it ignores the plan (rule 26)."""
        self._shutdown_orders: dict[GroupName, PreparationOrder] = {}
        self._intents: FenceIntents = {}
        """The nodes to fence. Each call of `act` collects them from scratch."""
        self._changed = False
        self._started_after: dict[GroupName, list[GroupName]] = {}
        """For each group, the groups that list it in `start_after`."""
        self._samples = Samples()
        self._early_conditions: dict[GroupName, Reason | None] = {}
        """The conditions of groups that this node does not manage yet. They are reported once."""
        self._executed: deque[str] = deque(maxlen=100)
        """The `clear` and `restart` requests already executed. ZooKeeper keeps fewer than this."""
        self.configure(0)
        self.is_config_checked = not view.digest
        """Whether the agent has compared its configuration with the cluster's applied one. The
        plan is ignored until then, so that no group starts with an outdated configuration."""

    # Queries

    def has_exclusive_groups(self) -> bool:
        """Return whether this node runs a group that must stop if the node's lease expires."""
        return any(
            group.local.is_active and not group.maintenance.is_on for group in self.groups.values()
        )

    def has_nonexclusive_services(self) -> bool:
        """Return whether services outside of maintenance are still running or being stopped."""
        return any(
            not group.local.mode.is_frozen
            and not group.maintenance.is_on
            and group.local.has_running_services
            for group in self.groups.values()
        )

    def may_end_generation(self) -> bool:
        """Return whether this node can give up its lease harmlessly: it has one but runs no group.

        Replicas and clones need no lease and do not count (protocol rule 19).
        """
        return self._lease_manager.state in LEASED_STATES and not any(
            group.local.is_active for group in self.groups.values()
        )

    def awaits_start(self, now: Instant) -> bool:
        """Return whether this node has a grant that it will use once a wait is over (rule 19.2)."""
        view = self._view
        lease = self._lease_manager
        for name, group in self.groups.items():
            plan = self._plan(name)
            if plan is None or not group.eligibility.is_eligible(now):
                continue
            # During a generation bump, the plan already names the next generation.
            is_bumped = plan.holder in own_grants(view, plan) and (
                plan.holder is not None and plan.holder.generation > lease.generation
            )
            if is_bumped or group.grants.find_activation(plan, view, lease, now) is not None:
                return True
        return False

    def may_acquire_zk_lease(self) -> bool:
        """Return whether this node may go back to renewing its current lease through ZooKeeper.

        The leader must have begun to renumber this node's lease, which clears the voters' outdated
        suspicions that the node has failed. This node's groups must have no successor, and no
        revoked grant may be outstanding (protocol rule 19).
        """
        plan = self._view.plan
        if plan is None or plan.generation_bump != self._view.node:
            return False
        return not any(
            group_plan.successor is not None or group_plan.revoked
            for group_plan in plan.groups.values()
            if own_grants(self._view, group_plan)
        )

    def fallback_at(self, now: Instant) -> Instant:
        """Return when to acquire a ZooKeeper lease unless acks arrive, or NEVER (rule 20.5)."""
        if not (self._lease_manager.is_online() and may_fall_back(self._view)):
            return NEVER
        # A node that cannot serve, for example without carrier, must lose its groups to the peer.
        can_serve = [
            group.eligibility.is_eligible(now) and not group.local.stop_failure
            for group in self.groups.values()
            if group.local.is_active and not group.maintenance.is_on
        ]
        if not can_serve or not all(can_serve):
            return NEVER
        return self._lease_manager.deadline - fallback_margin(self._view.timing)

    def is_steady(self) -> bool:
        """Return whether no group is starting, stopping, changing maintenance or failing."""
        return all(
            group.local.is_steady
            and not group.maintenance.is_changing
            and not group.eligibility.network_failure
            and not group.local.failure_reason
            for group in self.groups.values()
        )

    def wake(self) -> Instant:
        """Return when `act` has other work than a monitor even if no event arrives, or NEVER."""
        wake = min(self.fencing.wake, self._rings.wake)
        for group in self.groups.values():
            wake = min(wake, group.unclean.wake, group.backoff.until or NEVER)
            wake = min(wake, group.eligibility.dampener.wake, group.follower.wake())
            wake = min(wake, group.preparation.wake)
            if not group.maintenance.is_on and not group.local.mode.is_frozen:
                wake = min(wake, group.local.wake(), group.backoff.retry_at)
        return wake

    def next_monitor(self, now: Instant) -> Instant:
        """Return when the next monitor is due, or NEVER. An overdue one waits for an event."""
        times = [group.next_monitor() for group in self.groups.values()]
        return min((at for at in times if at > now), default=NEVER)

    def is_routine(self, event: ev.ServiceAnswered) -> bool:
        """Return whether a result only confirms that a working service still works."""
        group = self.groups.get(event.group)
        return group is not None and group.local.is_routine(event)

    def _plan(self, name: GroupName) -> GroupPlan | None:
        """Return the plan of a group.

        Returns None until the assignments have been read and the local configuration has been
        checked.
        """
        plan = self._view.plan
        is_usable = self.is_config_checked and self.is_admitted
        return plan.groups.get(name, UNPLANNED) if plan and is_usable else None

    # Configuration and events

    def take_changed(self) -> bool:
        """Return whether peers need an immediate heartbeat, and reset that flag."""
        changed, self._changed = self._changed, False
        return changed

    def take_replica_notifications(self) -> list[NotifyReplicas]:
        """Return the notifications for local replicas that have become due since the last call."""
        return [
            notification
            for group in self.groups.values()
            for notification in group.replicas.take_notifications(self._view)
        ]

    def adopt(self, in_place: Mapping[GroupName, Epoch], now: Instant) -> None:
        """Resume control of the groups that the previous agent process left running in maintenance.

        `in_place` maps each group to the epoch under which it runs (protocol rule 22.6).
        """
        for name, epoch in in_place.items():
            if name in self.groups:
                self.groups[name].local.adopt(epoch, now)
                if epoch:
                    self.groups[name].maintenance.adopt()

    def configure(self, now: Instant) -> None:
        """Update the local groups to match the current cluster configuration.

        A group that is no longer configured for this node is stopped normally. Its state is kept,
        because its past epochs still matter if it is configured again.
        """
        cluster = self._view.spec
        specs = {spec.name: spec for spec in cluster.groups if self._view.node in spec.nodes}
        self._started_after = {}
        for spec in cluster.groups:
            for name in spec.start_after:
                self._started_after.setdefault(name, []).append(spec.name)
        for name, spec in specs.items():
            if name not in self.groups:
                self._add_group(spec)
        # A group that the configuration no longer has stays here until it has stopped. Forgotten,
        # it would keep running, also beside a new holder if it is added again (rule 17.6).
        for name, group in self.groups.items():
            local = group.local
            spec = specs.get(name) or replace(local.spec, nodes=())
            failed = {service.spec.name for service in local.services if service.is_over_limit}
            if failed and failed.isdisjoint(service.name for service in spec.services):
                # All failed services have been removed, so their failures no longer count.
                group.backoff.clear()
                local.forget_failure_reason()
            local.configure(spec, now)
            group.dependency_depth = self._dependency_depth(name)
        self._assess(now)
        self._changed = True
        self.is_config_checked = True

    def _add_group(self, spec: GroupSpec) -> None:
        local = LocalGroup(spec, self._next_id)
        preparation = Preparation(local, self._view.node, self._next_id)
        group = self.groups[spec.name] = ManagedGroup(local, preparation)
        group.eligibility.set_condition_failure(self._early_conditions.pop(spec.name, None))

    def _dependency_depth(self, name: GroupName) -> int:
        later = self._started_after.get(name, ())
        return max((1 + self._dependency_depth(other) for other in later), default=0)

    def record_sample(self, event: ev.SampleEvent, now: Instant) -> None:
        """Record a change of a node attribute or health check, and reassess all groups."""
        match event:
            case ev.AttributeChanged():
                self._samples.overrides[event.name] = event.value
            case ev.AttributeDampened():
                if self._samples.attribute_delays.get(event.name) == event.delay:
                    return
                self._samples.attribute_delays[event.name] = event.delay
            case ev.CheckChanged():
                self._samples.checks[event.name] = event
        self._assess(now)

    def _assess(self, now: Instant) -> None:
        node = self._view.spec.node(self._view.node)
        samples = self._samples
        merged = {**(node.attributes if node is not None else {}), **samples.overrides}
        samples.attributes = {name: value for name, value in merged.items() if value is not None}
        latency = self._view.spec.timing.failure_timeout
        for group in self.groups.values():
            group.eligibility.dampener.observe(assess(group.local.spec, samples, latency), now)
            self._update_dampener(group, now)

    def _update_dampener(self, group: ManagedGroup, now: Instant) -> None:
        dampener = group.eligibility.dampener
        if not dampener.is_idle:
            dampener.update(
                now,
                is_serving=is_serving(group, self.groups, self._view.spec),
                is_up=is_up(group.name, self.groups, self._view, now),
                failback=group.local.spec.failback or 0,
            )

    def handle(self, event: GroupEvent, now: Instant) -> list[Effect]:
        """Process an event of one group. Of an unknown group, only the condition is kept."""
        group = self.groups.get(event.group)
        if group is None:
            if isinstance(event, ev.ConditionChanged):
                self._early_conditions[event.group] = _condition_failure(event)
            return []
        return [*self._stop_if_lease_lost(group, now), *self._dispatch(group, event, now)]

    def _stop_if_lease_lost(self, group: ManagedGroup, now: Instant) -> list[Effect]:
        """Stop a group before an event or a timer can continue its start without a lease (4.3)."""
        if group.local.is_active and not self._lease_manager.is_valid(now):
            return self._keep_or_stop(group, self._plan(group.name), now, shutting_down=False)
        return []

    def _dispatch(self, group: ManagedGroup, event: GroupEvent, now: Instant) -> list[Effect]:
        local = group.local
        match event:
            case ev.AddressesAdded():
                if group.maintenance.is_unpin_result(event):
                    return group.maintenance.on_addresses_unpinned(event)
                return local.addresses_added(event, now)
            case ev.AddressesRemoved():
                return local.addresses_removed(event, now)
            case ev.ServiceAnswered() if event.action in HANDOVER_ACTIONS:
                self._changed = True
                return group.preparation.answered(event, now)
            case ev.ServiceAnswered():
                return local.service_answered(event, now)
            case ev.ServiceChanged():
                if group.maintenance.is_on or local.mode.is_frozen:
                    return []
                return local.service_changed(event, now)
            case ev.ServiceScored():
                local.service_scored(event)
                return []
            case ev.ConditionChanged():
                return self._condition_changed(group, event)
            case ev.AddressesDisturbed():
                code = Code.ADDRESS_CONFLICT if event.what == "conflict" else Code.ADDRESS_RESTORED
                return [self._log(group, code(detail=event.detail))]
            case ev.MaintenanceSaved():
                self._changed = True
                return group.maintenance.on_saved(event)

    def _condition_changed(self, group: ManagedGroup, event: ev.ConditionChanged) -> list[Effect]:
        reason = _condition_failure(event)
        if reason == group.eligibility.condition_failure:
            return []
        group.eligibility.set_condition_failure(reason)
        self._changed = True
        return [self._log(group, Code.INELIGIBLE(cause=reason) if reason else Code.ELIGIBLE())]

    def give_up_start(self, name: GroupName, detail: str, now: Instant) -> list[Effect]:
        """Stop a group whose VIPs were not added in time, and let it move (rule 27.3)."""
        group = self.groups[name]
        reason = Code.VIPS_LATE(detail=detail)
        if not group.local.is_active or group.maintenance.is_on:
            return []
        group.backoff.start(reason, now, is_constrained=False)
        group.backoff.extend(now + STEP_DOWN_WINDOW)
        return self._stop(group, self._plan(name), reason, now, planned=False)

    def _update_rings(self, now: Instant) -> list[Effect]:
        """Make this node ineligible for the groups whose VIPs are on a ring that it has lost."""
        self._rings.update(now)
        effects: list[Effect] = []
        for group in self.groups.values():
            reason = self._rings.failure(group.local.spec) if group.local.spec.rings else None
            if reason != group.eligibility.ring_failure:
                group.eligibility.ring_failure = reason
                change = Code.INELIGIBLE(cause=reason) if reason else Code.ELIGIBLE()
                effects += (
                    [self._log(group, change)]
                    if reason or not group.eligibility.node_failure
                    else []
                )
        return effects

    # Decisions

    def act(self, now: Instant, shutting_down: bool) -> list[Effect]:
        """Start and stop local groups and fence peers as the known cluster state requires.

        Returns the actions for the agent to perform.
        """
        self._adopt_generation_bump()
        self._add_unconfigured_groups()
        self._intents = {}
        own_stop_failed = any(group.local.stop_failure for group in self.groups.values())
        groups = list(self.groups.values())
        if self._started_after:
            # Dependents go first, so that a whole chain of groups can stop within this call.
            groups.sort(key=lambda group: group.dependency_depth)
        effects = self._update_rings(now)
        for group in groups:
            plan = self._plan(group.name)
            effects += self._act_on_group(group, plan, now, shutting_down)
            order = self._preparation_order(group, plan, now)
            effects += group.preparation.act(order, now, self._view.is_standby())
            if plan is not None and not shutting_down:
                request_for_stop_failures(
                    self._intents,
                    group.name,
                    plan,
                    self.fencing,
                    self._view,
                    now,
                    own_stop_failed=own_stop_failed,
                )
                if plan.strays and not own_stop_failed:
                    request_for_strays(self._intents, group.name, plan, self._view, now)
            self._update_dampener(group, now)  # The group may have started or stopped.
            self._announce_changes(group, plan, now)
        for group in groups:
            if group.preparation.awaits_quiescing and self._may_quiesce(group):
                effects += group.preparation.quiesce()
        effects += self._fence(now, own_stop_failed)
        effects += self._clear_failures(now)
        effects += self._restart_clones(now)
        for group in groups:
            group.local.track_progress(now)
        return effects

    def begin_monitors(self, now: Instant) -> list[Effect]:
        """Issue the monitors that are due, without the other work of `act`."""
        effects: list[Effect] = []
        for group in self.groups.values():
            if now >= group.next_monitor():
                effects += group.local.begin_monitors(now)
        return effects

    def _act_on_group(
        self, group: ManagedGroup, plan: GroupPlan | None, now: Instant, shutting_down: bool
    ) -> list[Effect]:
        local = group.local
        view = self._view
        lease = self._lease_manager
        effects = self._stop_if_lease_lost(group, now)
        self._update_dampener(group, now)
        self._update_mode(group, plan, now, shutting_down)
        self._update_backoff(group, now)
        if not group.maintenance.is_on and (plan is not None or not local.mode.is_frozen):
            effects += local.tick(now)
        effects += group.maintenance.advance(plan, view, lease, now)
        if plan is not None:
            condition_failed = group.eligibility.network_failure is not None
            group.grants.abandon_unusable(plan, view, lease, condition_failed=condition_failed)
        if local.is_active:
            effects += self._keep_or_stop(group, plan, now, shutting_down)
        elif plan is not None and not shutting_down:
            effects += self._start_if_granted(group, plan, now)
            if group.stop_wait is None and not local.is_active:
                group.stop_wait = self._fence_failure(group, plan)
        return effects + group.follower.act(view, now, in_maintenance=group.maintenance.is_on)

    def prepare_shutdown(self, now: Instant) -> bool:
        """Have the groups prepare to move to their successors. Return whether any does (33.6)."""
        for name, group in self.groups.items():
            successor = (self._plan(name) or UNPLANNED).successor
            if (
                group.local.spec.prepare_timeout
                and group.local.is_up()
                and successor is not None
                and is_successor_ready(successor, name, self._view, now)
            ):
                self._shutdown_orders[name] = PreparationOrder(
                    revision=SHUTDOWN_REVISION, epoch=group.local.epoch, target=successor.node
                )
        return bool(self._shutdown_orders)

    def is_preparing_shutdown(self) -> bool:
        """Return whether the first attempt of a preparation for the shutdown is in progress."""
        preparations = (self.groups[name].preparation for name in self._shutdown_orders)
        return any(each.is_running and not each.refusal for each in preparations)

    def _may_quiesce(self, group: ManagedGroup) -> bool:
        """Return whether the move can begin as soon as a group's clients are held back (33.7)."""
        if group.name in self._shutdown_orders:
            others = [self.groups[name].preparation for name in self._shutdown_orders]
            return not any(each.is_preparing_service and not each.refusal for each in others)
        if not self._view.records.connected:
            return False
        names = [spec.name for spec in self._view.spec.colocation_set(group.name)]
        others = [self.groups[name].preparation for name in names if name in self.groups]
        return not any(each.is_preparing_service or each.refusal for each in others)

    def _preparation_order(
        self, group: ManagedGroup, plan: GroupPlan | None, now: Instant
    ) -> PreparationOrder | None:
        """Return the handover for which a group must prepare. Only a serving group does."""
        order = self._shutdown_orders.get(group.name) or (plan or UNPLANNED).preparation
        if order is None or order.epoch != group.local.epoch or group.maintenance.is_on:
            return None
        return order if group.local.is_up() and self._lease_manager.is_valid(now) else None

    def _announce_changes(self, group: ManagedGroup, plan: GroupPlan | None, now: Instant) -> None:
        """Request an immediate heartbeat if a group has changed in a way that peers wait for.

        That is a change in this node's eligibility or primary term, in whether a group that others
        start after is up, or the release of a stopped group's grant, which is also recorded here.
        Other changes wait for the next regular heartbeat. Otherwise starting a thousand groups
        would send a thousand heartbeats.
        """
        # Paused poolers wait for the group too.
        is_awaited = group.dependency_depth > 0 or group.local.spec.quiesce_timeout > 0
        is_awaited_and_up = is_awaited and group.local.is_up()
        current = (
            group.eligibility.is_eligible(now),
            is_awaited_and_up,
            group.follower.primary_term,
        )
        if current != group.announced:
            group.announced = current
            self._changed = True
        # A peer may be about to fence this node for a stop that has now succeeded (rule 13.6).
        has_stop_failed = group.local.stop_failure is not None
        self._changed |= group.had_stop_failed and not has_stop_failed
        group.had_stop_failed = has_stop_failed
        successor = plan.successor if plan is not None else None
        if not group.maintenance.is_on:
            self._changed |= group.grants.release_abandoned(successor, self._view, now)

    def _update_mode(
        self, group: ManagedGroup, plan: GroupPlan | None, now: Instant, shutting_down: bool
    ) -> None:
        """Decide whether hamgr manages a group's replicas or clone here, and whether they run."""
        local = group.local
        must_stop = must_stop_nonexclusive(
            group, self.groups, self._view, now, shutting_down=shutting_down
        )
        if is_end_requested(local.spec, plan, self._view):
            mode = HostingMode.END_REQUESTED if local.is_active else HostingMode.VERIFYING
        elif plan is None or plan.maintenance in (Maintenance.ON, Maintenance.ENDING):
            mode = HostingMode.MANAGED if local.is_active else HostingMode.FROZEN
        else:
            mode = HostingMode.MANAGED
        local.set_mode(mode, hosting=not (must_stop or local.is_unconfigured))

    def _update_backoff(self, group: ManagedGroup, now: Instant) -> None:
        """Decide whether to retry a group that failed here before the waiting period has ended.

        An early retry is allowed only while the group is up on no node (protocol rule 12.11).
        """
        backoff = group.backoff
        view = self._view
        backoff.end_if_recovered(now)
        in_backoff = now < backoff.until
        if not in_backoff and not any(service.is_suspended for service in group.local.services):
            backoff.set_retry(False)
            return
        holder = view.planned.get(group.name, UNPLANNED).holder
        report = view.report(holder, group.name) if holder is not None else None
        is_holder_failing = (
            holder is not None
            and report is not None
            and report.epoch == holder.epoch
            and (report.failed or not report.eligible)
        )
        if not is_holder_failing:
            if is_up(group.name, self.groups, view, now):
                backoff.set_retry(False)
                return
            if holder is not None:
                backoff.set_retry(False)
                if in_backoff and view.detector.is_reachable(holder.node, now):
                    # Another node is starting the group. Stay ineligible until that ends.
                    backoff.extend(now + RESTART_PAUSE)
                return
        if now >= backoff.retry_at:
            backoff.set_retry(self._is_retry_acceptable(group, now))
            group.local.allow_starts(now)
        backoff.schedule_retry(now)

    def _is_retry_acceptable(self, group: ManagedGroup, now: Instant) -> bool:
        """Return whether retrying a failed group here early would leave running groups undisturbed.

        As an exception, the groups that must run with this group may be moved for one retry, once
        its failures have expired.
        """
        spec = group.local.spec
        view = self._view
        if start_wait_reason(spec, self.groups, view, now):
            return False
        running = {
            name for name in view.spec.colocated(spec) if is_up(name, self.groups, view, now)
        }
        return not running or (
            running.issubset(view.spec.dependents.get(group.name, ()))
            and len(group.backoff.failed_epochs) < 2
            and now >= group.local.failures_expire_at()
        )

    def _start_if_granted(self, group: ManagedGroup, plan: GroupPlan, now: Instant) -> list[Effect]:
        """Start a stopped group if this node has a grant and nothing delays it."""
        view = self._view
        spec = group.local.spec
        activation = group.grants.find_activation(plan, view, self._lease_manager, now)
        if activation is None:
            group.wait_reason = group.stop_wait = None
            if plan.successor is None or plan.successor not in own_grants(view, plan):
                group.unclean = UncleanGrants()
            return []
        grant = activation.grant
        successor = plan.successor
        effects, stop_wait = group.unclean.resolve(
            spec, activation.unclean, view, self._intents, now
        )
        stop_wait = stop_wait or stray_wait_reason(group.name, view, now)
        group.stop_wait = self.fencing.with_obstacle(stop_wait)
        has_successor = successor is not None and (
            not group.eligibility.fails_only_network_checks
            or (successor != grant and is_successor_ready(successor, group.name, view, now))
        )
        refusal = group.eligibility.start_refusal(has_successor=has_successor)
        wait_reason = refusal or start_wait_reason(spec, self.groups, view, now)
        if wait_reason and wait_reason != group.wait_reason:
            effects.append(self._log(group, Code.START_DELAYED(cause=wait_reason)))
        group.wait_reason = wait_reason
        if (
            refusal
            and successor is not None
            and successor != grant
            and not view.spec.is_dependent(spec)
            and is_successor_ready(successor, group.name, view, now)
        ):
            group.grants.abandon(grant.epoch)  # Pass the group to the successor (rule 10.5).
        if stop_wait or wait_reason:
            return effects
        group.unclean = UncleanGrants()
        view.groups.observe_epoch(group.name, grant.epoch)
        self._changed = True
        return [*effects, *group.local.start(grant.epoch, activation.cause, activation.probe, now)]

    def _keep_or_stop(
        self, group: ManagedGroup, plan: GroupPlan | None, now: Instant, shutting_down: bool
    ) -> list[Effect]:
        """Stop a running group if it may no longer run here or should move to a healthier node.

        See protocol rules 11 and 12.
        """
        reason = self._stop_reason(group, plan, now, shutting_down)
        if reason is None:
            return self._step_down_if_needed(group, plan, now) if plan is not None else []
        planned = reason.code in _PLANNED_STOPS
        if planned and self._has_stopping_dependent(group.name, now, shutting_down):
            return []
        return self._stop(group, plan, reason, now, planned=planned)

    def _stop_reason(
        self, group: ManagedGroup, plan: GroupPlan | None, now: Instant, shutting_down: bool
    ) -> Reason | None:
        """Return why an active group must stop, or None."""
        in_maintenance = group.maintenance.is_on
        reason = stop_reason(
            group.local, plan, self._view, self._lease_manager, now, in_maintenance=in_maintenance
        )
        if reason is not None:
            return reason
        if group.grants.abandoned >= group.local.epoch:
            return Code.GRANT_ABANDONED()
        return Code.SHUTTING_DOWN() if shutting_down and not in_maintenance else None

    def _has_stopping_dependent(self, name: GroupName, now: Instant, shutting_down: bool) -> bool:
        """Return whether a group that starts after `name` has yet to stop on this node."""
        dependents = (self.groups.get(other) for other in self._started_after.get(name, ()))
        return any(
            dependent is not None
            and dependent.local.is_active
            and self._stop_reason(dependent, self._plan(dependent.name), now, shutting_down)
            for dependent in dependents
        )

    def _step_down_if_needed(
        self, group: ManagedGroup, plan: GroupPlan, now: Instant
    ) -> list[Effect]:
        """Stop a group that is unhealthy here, so that its successor takes over.

        The leader is not involved (protocol rule 12.4). A group that is colocated with another
        leaves only after that other group. For its own failures it relies on the leader, which
        moves both groups (protocol rule 12.8).
        """
        if group.maintenance.is_on:
            return []
        view = self._view
        cluster = self._view.spec
        colocation_reason = colocation_step_down_reason(group, self.groups, view, now)
        reason = colocation_reason or group.eligibility.step_down_reason()
        if reason is None:
            return []
        is_constrained = cluster.has_mandatory_constraint(group.name)
        may_leave = colocation_reason is not None or not cluster.is_dependent(group.local.spec)
        if may_leave and may_step_down(group, self.groups, plan, view, now):
            effects = self._stop(group, plan, reason, now, planned=False)
            if not has_network_failure(group, self.groups, cluster):
                group.backoff.record_step_down(now)
            group.backoff.start(reason, now, is_constrained=is_constrained)
            return [*effects, self._log(group, Code.STEPPING_DOWN(cause=reason))]
        if group.local.failure_reason and (
            is_constrained or not view.quorum.is_majority(view.remaining_voters(now))
        ):
            # No successor will become ready. Report ineligibility, so the leader moves the group.
            group.backoff.start(reason, now, is_constrained=is_constrained)
        return []

    def _stop(
        self,
        group: ManagedGroup,
        plan: GroupPlan | None,
        reason: Reason,
        now: Instant,
        *,
        planned: bool,
    ) -> list[Effect]:
        group.grants.abandon(group.local.epoch)
        failure = reason if reason.code is Code.VIPS_LATE else group.eligibility.network_failure
        if failure and may_fail_back(group.local.spec, self._view.spec):
            group.backoff.record_network_failure(failure, now)
        target = plan.successor.node if plan is not None and plan.successor is not None else ""
        is_urgent = is_superseded(group.local, plan, self._view, self._lease_manager, now)
        cause = Cause(reason, planned, self._view.node, target)
        return group.local.stop(cause, now, is_urgent=is_urgent)

    def _fence(self, now: Instant, own_stop_failed: bool) -> list[Effect]:
        """Start or continue the fencing of peers that this node must perform.

        If this node has no valid lease, or is evicted, cancel the fencing instead (protocol rule
        13.9).
        """
        view = self._view
        lease = self._lease_manager
        # An isolated node suspects all its peers. If it could fence without a lease, it would power
        # off the healthy majority (rule 13.9).
        if lease.is_valid(now) and not own_eviction(view, lease, now):
            request_as_voter(
                self._intents, view, self.fencing, now, own_stop_failed=own_stop_failed
            )
            effects = self.fencing.act(self._intents, now)
        else:
            effects = self.fencing.act({}, now)
        self._changed |= self.fencing.take_changed()
        return effects

    def _fence_failure(self, group: ManagedGroup, plan: GroupPlan) -> Reason | None:
        """Return a reason if a group stays down because this node cannot fence a peer, or None."""
        unclean = plan.unclean if plan.holder is None else ()
        for grant in (plan.holder, *plan.revoked, *unclean):
            if grant is None or not self.fencing.obstacle(grant.node):
                continue
            if grant in unclean or is_stop_failed(grant, group.name, self._view):
                return self.fencing.with_obstacle(Code.UNFENCED(node=grant.node))
        return None

    def _clear_failures(self, now: Instant) -> list[Effect]:
        """Reset the failure history of local groups, once for each `hamgr clear` request.

        This includes requests that the leader has already marked as done, because it waits only for
        the nodes that report being unable to run the group.
        """
        effects: list[Effect] = []
        for name, (request, _) in self._view.requests.items():
            if request.kind != RequestKind.CLEAR or request.node not in ("", self._view.node):
                continue
            if name in self._executed or request.state == RequestState.REFUSED:
                continue
            self._executed.append(name)
            for group in self.groups.values():
                if request.group in ("", group.name):
                    group.backoff.clear()
                    effects += group.local.clear(group.maintenance.is_on, now)
        return effects

    def _restart_clones(self, now: Instant) -> list[Effect]:
        """Begin each restart that the leader has permitted for this incarnation (rule 11.7)."""
        effects: list[Effect] = []
        for name, (request, _) in self._view.requests.items():
            if request.kind != RequestKind.RESTART or request.state != RequestState.DONE:
                continue
            own = (self._view.node, self._view.detector.incarnation)
            if (request.node, request.incarnation) == own and name not in self._executed:
                self._executed.append(name)
                if (group := self.groups.get(request.group)) is not None:
                    effects += group.local.restart(name, now)
        return effects

    def _add_unconfigured_groups(self) -> None:
        """Add placeholders for groups that the leader assigned to this node but that it lacks.

        This happens if the leader has a different configuration. The placeholder gives the
        assignment back, so that the leader can choose another node.
        """
        for name, plan in self._view.planned.items():
            if name not in self.groups and own_grants(self._view, plan):
                self._add_group(GroupSpec(name=name, nodes=()))

    def _adopt_generation_bump(self) -> None:
        """Switch to the new lease number (generation) that the leader has given this node.

        The switch waits until ZooKeeper shows the new generation both in this node's member record
        and in its grants (protocol rule 19).
        """
        lease = self._lease_manager
        plan = self._view.plan
        generation = lease.bumped_generation() if lease.state is LeaseState.ZK_LEASE else 0
        if not generation or plan is None:
            return
        # Check that no grant names the current lease ID, rather than that all name the new one. A
        # grant in maintenance keeps its original lease ID (rule 22.4).
        if any(
            grant.lease_id == lease.lease_id
            for group_plan in plan.groups.values()
            for grant in own_grants(self._view, group_plan)
        ):
            return
        lease.adopt(generation)
        self._changed = True

    def _log(self, group: ManagedGroup, reason: Reason) -> Log:
        return Log(reason=reason, group=group.name, node=self._view.node)


def _condition_failure(event: ev.ConditionChanged) -> Reason | None:
    if event.ok:
        return None
    return Code.TEXT(detail=event.reason) if event.reason else Code.CONDITION()
