"""All groups on this node: from rights to what runs, and back (rules 10 to 14, 19, 21, 22).

What has become of a group's replicas on other nodes, told to those that rest here.

Some replicas must be pointed at a new primary: OCF agents learn of it by notifications (OCF
resource agent API 1.1, "notify"; Pacemaker Explained, "Clone Notifications"), those that come
after the fact only: nothing waits for them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from hamgr.engine import eligibility, grants
from hamgr.engine.eligibility import (
    colocation_step_down_reason,
    must_stop_nonexclusive,
    start_wait_reason,
)
from hamgr.engine.fencing import (
    FenceIntents,
    Fencing,
    UncleanGrants,
    request_as_voter,
    request_for_stop_failures,
)
from hamgr.engine.grants import (
    MAX_STEP_DOWNS,
    ManagedGroup,
    abandon_unusable_grants,
    find_activation,
    is_successor_ready,
    may_step_down,
    own_grants,
    stop_reason,
)
from hamgr.engine.group import LocalGroup
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView, is_stop_failed
from hamgr.model import events as ev
from hamgr.model.effects import Effect, Log, NotifyReplicas
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, GroupPlan
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    LEASED_STATES,
    NEVER,
    Cause,
    Epoch,
    GroupName,
    Instant,
    LeaseState,
    Maintenance,
    Phase,
    Role,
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


class GroupController:
    """The groups of this node, driven by its rights."""

    def __init__(self, view: ClusterView, seat: LeaseManager, number: Callable[[], int]) -> None:
        self._view = view
        self._lease_manager = seat
        self._number = number
        self.groups: dict[GroupName, ManagedGroup] = {}
        self.fencing = Fencing(view, number)
        self._intents: FenceIntents = {}
        """Whom to cut off, gathered anew at each decision."""
        self._changed = False
        self._dependents: dict[GroupName, list[GroupName]] = {}
        """Which groups require each one."""
        self._cleared: deque[str] = deque(maxlen=100)
        """Requests to forget failures that were done here: more than stay in ZooKeeper."""
        self.configure(0)
        self.is_config_checked = not view.digest
        """The agent has compared its file with what is applied: till then nothing starts by it."""

    def has_exclusive_groups(self) -> bool:
        """Tell whether anything exclusive is active that a lapse must stop."""
        return any(
            one.local.is_active and not one.maintenance_epoch for one in self.groups.values()
        )

    def has_nonexclusive_services(self) -> bool:
        """Tell whether replicas, or what runs everywhere, still run here or are being stopped."""
        return any(one.has_nonexclusive_services() for one in self.groups.values())

    def may_end_generation(self) -> bool:
        """Tell whether this node may give its round up: nothing is active on it (rule 19)."""
        return self._lease_manager.state in LEASED_STATES and not any(
            one.local.is_active for one in self.groups.values()
        )

    def may_acquire_zk_lease(self) -> bool:
        """Tell whether the plan lets us claim in our present round (rule 19)."""
        plan = self._view.plan
        if plan is None or plan.generation_bump != self._view.node:
            return False
        return not any(
            group.successor is not None or group.revoked
            for group in plan.groups.values()
            if own_grants(self._view, group)
        )

    def is_steady(self) -> bool:
        """Tell whether every group is wholly up or down here, and fit."""
        return all(
            one.local.phase in (Phase.ACTIVE, Phase.INACTIVE)
            and not one.keeping
            and not one.condition_failure
            and not one.local.failure_reason
            for one in self.groups.values()
        )

    def take_changed(self) -> bool:
        """Tell, once, whether something changed that others must know at once."""
        news, self._changed = self._changed, False
        return news

    def wake(self) -> Instant:
        """Return when `act` has something to do without any event."""
        times = [
            min(one.local.wake(), one.retry_at)
            for one in self.groups.values()
            if not one.maintenance_epoch and not one.local.held
        ]
        return min(
            (
                *times,
                self.fencing.wake,
                *(
                    min(one.unclean.wake, one.backoff_until or NEVER)
                    for one in self.groups.values()
                ),
            )
        )

    def adopt(self, in_place: Mapping[GroupName, Epoch], now: Instant) -> None:
        """Take back what maintenance left in place (rule 22)."""
        for name, epoch in in_place.items():
            if name in self.groups:
                self.groups[name].local.adopt(epoch, now)
                self.groups[name].maintenance_epoch = epoch

    def configure(self, now: Instant) -> None:
        """Go by the present file: a group that it does not give us is given up in order; what is
        known of its epochs stays, in case it comes back."""
        ours = {spec.name: spec for spec in self._view.spec.groups if self._view.node in spec.nodes}
        self._dependents = {}
        for spec in self._view.spec.groups:
            for name in spec.start_after:
                self._dependents.setdefault(name, []).append(spec.name)
        for name, spec in ours.items():
            if name not in self.groups:
                self.groups[name] = ManagedGroup(LocalGroup(spec, self._number))
        for name, rights in self.groups.items():
            spec = ours.get(name) or replace(rights.local.spec, nodes=())
            failed = {one.spec.name for one in rights.local.services if one.is_over_limit}
            if failed and not failed.intersection([one.name for one in spec.services]):
                # What failed here has gone.
                rights.backoff_until, rights.failed_epochs, rights.step_downs = 0, set(), []
                rights.local.failure_reason = None
            rights.local.configure(spec, now)
            rights.dependency_depth = self._dependency_depth(name)
        self._changed = self.is_config_checked = True

    def _dependency_depth(self, name: GroupName) -> int:
        return max(
            (1 + self._dependency_depth(one) for one in self._dependents.get(name, ())), default=0
        )

    def handle(self, event: GroupEvent, now: Instant) -> list[Effect]:
        """Take in what happened to one group: past the lease it goes no further up (rule 4)."""
        rights = self.groups.get(event.group)
        if rights is None:
            return []
        lapsed = (
            rights.local.is_active
            and not rights.maintenance_epoch
            and not self._lease_manager.is_valid(now)
        )
        stopped = self._keep_or_stop(rights, self._plan(rights.name), now, False) if lapsed else []
        return [*stopped, *self._dispatch(rights, event, now)]

    def _dispatch(self, rights: ManagedGroup, event: GroupEvent, now: Instant) -> list[Effect]:
        match event:
            case ev.AddressesAdded():
                armed = grants.on_addresses_unpinned(rights, event)
                return rights.local.addresses_added(event, now) if armed is None else armed
            case ev.AddressesRemoved():
                return rights.local.addresses_removed(event, now)
            case ev.ServiceAnswered():
                return rights.local.service_answered(event, now)
            case ev.ServiceChanged():
                held = rights.maintenance_epoch or rights.local.held
                return [] if held else rights.local.service_changed(event, now)
            case ev.ServiceScored():
                for one in rights.local.services:
                    if one.spec.name == event.service:
                        one.score, one.score_reason = event.score, event.reason
                return []
            case ev.ConditionChanged():
                return self._condition_changed(rights, event)
            case ev.AddressesDisturbed():
                code = Code.ADDRESS_CONFLICT if event.what == "rival" else Code.ADDRESS_RESTORED
                return [self._report(rights, code(detail=event.detail))]
            case ev.MaintenanceSaved():
                self._changed = True
                return grants.on_maintenance_saved(rights, event)

    def _condition_changed(self, rights: ManagedGroup, event: ev.ConditionChanged) -> list[Effect]:
        reason = None
        if not event.ok:
            reason = Code.TEXT(detail=event.reason) if event.reason else Code.CONDITION()
        if reason == rights.condition_failure:
            return []
        rights.condition_failure, self._changed = reason, True
        return [self._report(rights, Code.INELIGIBLE(cause=reason) if reason else Code.ELIGIBLE())]

    def act(self, now: Instant, stopping: bool) -> list[Effect]:
        """Start what may run, stop what must not, say what is done."""
        self._adopt_generation_bump()
        self._add_unconfigured_groups()
        effects: list[Effect] = []
        self._intents = {}
        stuck = any(one.local.stop_failure for one in self.groups.values())
        groups = list(self.groups.values())
        if self._dependents:  # who requires another one stops before it, maybe in the same instant
            groups.sort(key=lambda one: one.dependency_depth)
        for rights in groups:
            plan = self._plan(rights.name)
            away = must_stop_nonexclusive(rights, self.groups, self._view, now, stopping=stopping)
            self._update_hosting(rights, plan, away)
            eligibility.update_backoff(rights, self.groups, self._view, now)
            if not rights.maintenance_epoch and (plan is not None or not rights.local.held):
                effects += rights.local.tick(now)
            effects += grants.advance_maintenance(
                rights, plan, self._view, self._lease_manager, now
            )
            if plan is not None:
                abandon_unusable_grants(rights, plan, self._view, self._lease_manager)
            if rights.local.is_active:
                effects += self._keep_or_stop(rights, plan, now, stopping)
            elif plan is not None and not stopping:
                effects += self._start_if_granted(rights, plan, now)
                rights.stop_wait = rights.stop_wait or self._fence_failure(rights, plan)
            if plan is not None and not stopping:
                request_for_stop_failures(
                    self._intents,
                    rights.name,
                    plan,
                    self.fencing,
                    self._view,
                    now,
                    own_stop_failed=stuck,
                )
            successor = plan.successor if plan is not None else None
            self._changed |= rights.is_news(now) | (
                not rights.maintenance_epoch
                and rights.release_abandoned(successor, self._view, now)
            )
        return [*effects, *self._fence(now, stuck), *self._clear_failures(now)]

    def _fence_failure(self, rights: ManagedGroup, plan: GroupPlan) -> Reason | None:
        """Say which node we fail to cut off, so that a group stays down, or nothing."""
        left = plan.unclean if plan.holder is None else ()
        for grant in (plan.holder, *plan.revoked, *left):
            if (
                grant is not None
                and not rights.local.is_active
                and (
                    self.fencing.obstacle(grant.node)
                    and (grant in left or is_stop_failed(grant, rights.name, self._view))
                )
            ):
                return self.fencing.with_obstacle(Code.UNFENCED(node=grant.node))
        return None

    def _fence(self, now: Instant, stuck: bool) -> list[Effect]:
        """Cut off who has to be, as long as our lease says that we can judge that (rule 13)."""
        node, seat = self._view.node, self._lease_manager
        may = seat.is_valid(now) and not (
            seat.state is not LeaseState.ZK_LEASE
            and self._view.evicted_by(node, seat.lease_id, now)
        )
        if may:
            request_as_voter(self._intents, self._view, self.fencing, now, own_stop_failed=stuck)
        effects = self.fencing.act(self._intents if may else {}, now)
        self._changed |= self.fencing.take_changed()
        return effects

    def _update_hosting(self, rights: ManagedGroup, plan: GroupPlan | None, leaves: bool) -> None:
        """Say what may rest here: nothing in standby, and in maintenance all stays as it is."""
        rights.local.hold(
            not rights.local.is_active
            and (plan is None or plan.maintenance in (Maintenance.ON, Maintenance.ENDING)),
            grants.is_maintenance_end_requested(rights, plan, self._view),
        )
        rights.local.hosting = not (leaves or rights.is_unconfigured)

    def _clear_failures(self, now: Instant) -> list[Effect]:
        """Do what operators asked of this node, once each: also what is answered already, since
        the leader waits for those alone that it hears to be unfit."""
        effects: list[Effect] = []
        for name, (request, _) in self._view.requests.items():
            asked = request.kind == "clear" and request.node in ("", self._view.node)
            if not asked or name in self._cleared or request.state == "refused":
                continue
            self._cleared.append(name)
            for rights in self.groups.values():
                if request.group in ("", rights.name):
                    rights.backoff_until, rights.failed_epochs, rights.step_downs = 0, set(), []
                    effects += rights.local.clear(bool(rights.maintenance_epoch), now)
        return effects

    def _plan(self, name: GroupName) -> GroupPlan | None:
        plan = self._view.plan
        return plan.groups.get(name, UNPLANNED) if plan and self.is_config_checked else None

    def _add_unconfigured_groups(self) -> None:
        """Stand in for groups that our file does not give us, and a leader by its own file did.

        Nothing of them runs here in this incarnation: all that is said of them is `done`.
        """
        for name, group in self._view.planned.items():
            if name not in self.groups and own_grants(self._view, group):
                nowhere = GroupSpec(name=name, nodes=())
                self.groups[name] = ManagedGroup(LocalGroup(nowhere, self._number))

    def _adopt_generation_bump(self) -> None:
        """Go on in the round that the leader gave us, once seat and plan both say so (rule 19)."""
        generation = (
            self._lease_manager.bumped_generation()
            if self._lease_manager.state is LeaseState.ZK_LEASE
            else 0
        )
        plan = self._view.plan
        if not generation or plan is None:
            return
        # A right under maintenance may name a life of long ago: it is never renamed (rule 22).
        if any(
            grant.lease_id == self._lease_manager.lease_id
            for group in plan.groups.values()
            for grant in own_grants(self._view, group)
        ):
            return
        self._lease_manager.adopt(generation)
        self._changed = True

    def _keep_or_stop(
        self, rights: ManagedGroup, plan: GroupPlan | None, now: Instant, stopping: bool
    ) -> list[Effect]:
        local = rights.local
        reason, planned = self._stop_reason(rights, plan, now, stopping)
        if planned and self._has_stopping_dependent(rights.name, now, stopping):
            return []
        release = None if reason or plan is None else self._step_down_reason(rights, plan, now)
        if not reason and not release:
            return []
        rights.abandon(local.epoch)
        successor = plan.successor.node if plan is not None and plan.successor is not None else ""
        effects = local.stop(Cause(reason or release, planned, self._view.node, successor), now)
        if release:
            rights.step_downs = [now, *rights.step_downs][:MAX_STEP_DOWNS]
            rights.start_backoff(
                release, now, is_tied=self._view.spec.has_mandatory_constraint(rights.name)
            )
            effects.append(self._report(rights, Code.STEPPING_DOWN(cause=release)))
        return effects

    def _stop_reason(
        self, rights: ManagedGroup, plan: GroupPlan | None, now: Instant, stopping: bool
    ) -> tuple[Reason | None, bool]:
        """Say why an active group must stop, or nothing; and whether somebody wants it so."""
        reason = stop_reason(rights, plan, self._view, self._lease_manager, now)
        if rights.abandoned >= rights.local.epoch and not reason:
            # Given up already: a restart that was under way becomes a stop.
            return Code.GRANT_ABANDONED(), False
        if not reason and stopping and not rights.maintenance_epoch:
            return Code.SHUTTING_DOWN(), True
        return reason, reason is not None and reason.code is Code.HANDOVER

    def _has_stopping_dependent(self, name: GroupName, now: Instant, stopping: bool) -> bool:
        """Tell whether a group that requires this one is active here, and has yet to stop as well:
        what is started last stops first."""
        others = (self.groups.get(other) for other in self._dependents.get(name, ()))
        return any(
            one is not None
            and one.local.is_active
            and self._stop_reason(one, self._plan(one.name), now, stopping)[0]
            for one in others
        )

    def _step_down_reason(
        self, rights: ManagedGroup, plan: GroupPlan, now: Instant
    ) -> Reason | None:
        """Say why the holder releases of its own accord, or nothing (rule 12).

        Who must be with another group leaves after it; else the leader moves both. And for one that
        must be apart from another the leader may have to make room first.
        """
        view = self._view
        along, spec = (
            colocation_step_down_reason(rights, self.groups, view, now),
            view.spec,
        )
        reason = along or rights.step_down_reason()
        if not reason or rights.maintenance_epoch:
            return None
        if (along or not spec.is_dependent(rights.local.spec)) and (
            may_step_down(rights, plan, view, now)
        ):
            return reason
        is_tied, left = spec.has_mandatory_constraint(rights.name), view.remaining_voters(now)
        if rights.local.failure_reason and (is_tied or not view.quorum.is_majority(left)):
            rights.start_backoff(
                reason, now, is_tied=is_tied
            )  # there is no heir: the leader moves it
        return None

    def _start_if_granted(
        self, rights: ManagedGroup, plan: GroupPlan, now: Instant
    ) -> list[Effect]:
        granted = find_activation(rights, plan, self._view, self._lease_manager, now)
        if granted is None:
            rights.wait_reason = rights.stop_wait = None
            if plan.successor is None or plan.successor not in own_grants(self._view, plan):
                rights.unclean = UncleanGrants()
            return []
        spec = rights.local.spec
        effects, doubted = rights.unclean.resolve(
            spec, granted.unclean, self._view, self._intents, now
        )
        rights.stop_wait = self.fencing.with_obstacle(doubted)
        effects += self._wait_for_others(rights, plan.successor is None, now)
        successor = plan.successor if plan.successor != granted.grant else None
        if (
            successor is not None
            and rights.start_refusal(last=False)
            and (
                not self._view.spec.is_dependent(spec)
                and is_successor_ready(successor, rights.name, self._view, now)
            )
        ):
            rights.abandon(granted.grant.epoch)  # to the heir, as in rule 12
        if doubted or rights.wait_reason:
            return effects
        rights.unclean = UncleanGrants()
        self._view.groups.observe_epoch(rights.name, granted.grant.epoch)
        self._changed = True
        started = rights.local.start(granted.grant.epoch, granted.cause, granted.probe, now)
        return [*effects, *started]

    def _wait_for_others(self, rights: ManagedGroup, last: bool, now: Instant) -> list[Effect]:
        """Start beside, and after, the other groups that the file wants it to; if it may at all."""
        spec = rights.local.spec
        reason = rights.start_refusal(last) or start_wait_reason(spec, self.groups, self._view, now)
        before, rights.wait_reason = rights.wait_reason, reason
        return (
            [self._report(rights, Code.START_DELAYED(cause=reason))]
            if reason != before and reason
            else []
        )

    def _report(self, rights: ManagedGroup, reason: Reason) -> Log:
        return Log(reason=reason, group=rights.name, node=self._view.node)


def replica_notifications(
    groups: Iterable[ManagedGroup], view: ClusterView
) -> list[NotifyReplicas]:
    """Return what to tell the replicas here since it was last asked: once they run."""
    return [
        told
        for rights in groups
        if rights.name in view.planned and rights.local.hosting and not rights.local.held
        for told in _notifications_for_group(rights, view.planned[rights.name], view)
    ]


def _notifications_for_group(
    rights: ManagedGroup, plan: GroupPlan, view: ClusterView
) -> list[NotifyReplicas]:
    replicas = [one for one in rights.local.services if one.spec.promotable]
    if rights.local.is_active:
        rights.primary = None
    if (
        not replicas
        or rights.local.is_active
        or not all(one.is_in(Role.STARTED) for one in replicas)
    ):
        return []
    mine, known = own_grants(view, plan), rights.primary
    told = []
    word = view.report(known, rights.name) if known is not None else None
    if known is not None and word is not None and word.epoch != known.epoch <= word.released:
        told.append(
            NotifyReplicas(group=rights.name, node=known.node, action="demote", epoch=known.epoch)
        )
        rights.primary = None
    for grant in plan.grants:
        word = None if grant in mine else view.report(grant, rights.name)
        if (
            word is not None
            and word.up
            and word.epoch == grant.epoch
            and (known is None or grant.epoch > known.epoch)
        ):
            told.append(
                NotifyReplicas(
                    group=rights.name, node=grant.node, action="promote", epoch=grant.epoch
                )
            )
            rights.primary = known = grant
    return told
