"""What this node may use: which right, from when, and until when (rules 4, 5, 10 to 14, 22).

A right is used under its epoch. `given_up` remembers rights that this node will never use (again);
`done` is what it says aloud once stopping is verified. Both only grow.

Maintenance of a group, above all on the node that owns it (rule 22).

On:  kept on disk first, then the switch disarmed and lifetimes made unlimited.
Off: lifetimes and switch first, then forgotten on disk; only then does the heartbeat say `armed`,
     and only then does the leader take the owner for an ordinary holder again.
"""

from typing import NamedTuple

from hamgr.engine.fencing import UncleanGrants
from hamgr.engine.group import LocalGroup
from hamgr.engine.lease import LeaseManager
from hamgr.engine.service import LocalService
from hamgr.engine.view import ClusterView, unplanned_stop_failures
from hamgr.model.effects import Effect, Log, PinAddresses, SaveMaintenance, UnpinAddresses
from hamgr.model.events import AddressesAdded, MaintenanceSaved
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Grant, GroupPlan
from hamgr.model.types import (
    NEVER,
    SECOND,
    Cause,
    Epoch,
    GroupName,
    Instant,
    LeaseState,
    Maintenance,
    NodeName,
    Phase,
    Role,
)

MAX_STEP_DOWNS, STEP_DOWN_WINDOW = 5, 60 * SECOND
"""A holder releases of its own accord at most so often in this time (rule 12): links may flap."""

BACKOFF_BASE, MAX_BACKOFF_DOUBLINGS = 600 * SECOND, 6
"""Who failed beyond its limit is to be moved there again so late, if that costs something that
works: others that make room or go with it, or itself, where it fails back. Each time it fails there
again that is doubled, to ten hours."""


class Activation(NamedTuple):
    """A right that may be used now."""

    grant: Grant
    cause: Cause
    probe: str
    """How the address is to be probed for a conflict."""
    unclean: tuple[Grant, ...] = ()
    """Earlier rights that are out without their owners' word: rules 13 and 14 apply."""


class ManagedGroup:
    """The rights of this node in one group."""

    def __init__(self, local: LocalGroup) -> None:
        self.local = local
        self.abandoned: Epoch = 0
        self.released: Epoch = 0
        self.condition_failure: Reason | None = None
        """Why this node's own conditions for the group fail; empty while they hold."""
        self.backoff_until: Instant = 0
        """A service failed here beyond its limit: not again before then."""
        self.backoff_reason: Reason | None = None
        self.failed_epochs = set[Epoch]()
        """Epochs under which it failed here, and others had to move, since it worked for long."""
        self.retry_at, self.may_retry = NEVER, False
        """When it gets another chance all the same, and whether it has: see `chances`."""
        self.attribute_failure: Reason | None = None
        """What of its attributes keeps this node from the group."""
        self.health = 0
        """What this node's health adds to its score."""
        self.wait_reason: Reason | None = None
        """What of other groups keeps this one from starting here, though its right is granted."""
        self.primary: Grant | None = None
        """Under which right others have promoted their replicas, as ours were told."""
        self.unclean = UncleanGrants()
        self.stop_wait: Reason | None = None
        """Of whom it is not certain yet that it does not run there."""
        self.step_downs: list[Instant] = []
        self.maintenance_epoch: Epoch = 0
        """The epoch that maintenance keeps in place here; 0 outside of maintenance."""
        self.keeping = False
        """A step into or out of maintenance is under way on this node."""
        self.dependency_depth = 0
        """How many groups require this one, each the next: they are started after it."""
        self.told = (True, False)
        """Whether this node is fit, and the group up here if it is required: as others knew it."""
        self.under_way: tuple[tuple[str, ...], Instant] = (), 0
        """Which step of the group up or down is under way, and since when."""

    @property
    def name(self) -> GroupName:
        """The group's name."""
        return self.local.spec.name

    @property
    def is_unconfigured(self) -> bool:
        """Tell whether the file of this node does not give it the group."""
        return not self.local.spec.nodes

    def is_eligible(self, now: Instant) -> bool:
        """Tell whether this node's own conditions for the group hold."""
        return not self.ineligibility(now)

    def ineligibility(self, now: Instant) -> Reason | None:
        """Say which of this node's own conditions for the group fails, or nothing."""
        if self.is_unconfigured:
            return Code.NOT_CONFIGURED()
        return (
            self.condition_failure
            or self.attribute_failure
            or self.service_ineligibility()
            or (self.backoff_reason if now < self.backoff_until and not self.may_retry else None)
        )

    def step_down_reason(self) -> Reason | None:
        """Say why the group shall leave this node, or nothing (rule 12)."""
        reason = self.condition_failure or self.attribute_failure or self.local.failure_reason
        return reason or (self.negative_score() if self.local.is_active else None)

    def service_ineligibility(self) -> Reason | None:
        """Say why this node would do badly as the active one, by what rests here; or nothing."""
        for one in self.local.services if not self.local.is_active else ():
            if self.local.held and one.spec.promotable and one.spec.has_status and one.known:
                return Code.UNMONITORED(service=one.spec.name)
            if one.is_stop_failing and (self.local.spec.clone or one.spec.promotable):
                return Code.NO_STOP(service=one.spec.name, detail=one.reason)
            if (
                one.has_failed or one.blocked
                if self.local.spec.clone
                else (one.spec.promotable and not one.is_ready)
            ):
                if one.is_in(Role.STARTED) and not one.has_failed:
                    return self.negative_score() or Code.UNCHECKED(service=one.spec.name)
                if one.has_failed or one.state == "failed":
                    return Code.FAILED(service=one.spec.name, detail=one.reason)
                return Code.NOT_READY(service=one.spec.name, state=one.state, detail=one.reason)
        return self.negative_score()

    def start_refusal(self, last: bool) -> Reason | None:
        """Say why this node does not use its right to start the group, or nothing (rule 10)."""
        return (
            self.negative_score()
            if last
            else self.condition_failure or self.attribute_failure or self.service_ineligibility()
        )

    def negative_score(self) -> Reason | None:
        """Say which service wants to be active on another node, or nothing."""
        for one in self._scored_services():
            if one.score < 0:
                return Code.SCORE(service=one.spec.name, score=one.score, detail=one.score_reason)
        return None

    def is_up(self) -> bool:
        """Tell whether all of it is started here, as the active node's or as rests here."""
        if not self.local.spec.clone:
            return self.local.phase is Phase.ACTIVE
        on_maintenance_saved = [one for one in self.local.services if not one.is_optional]
        return all(
            one.blocked or one.is_in(one.active_role)
            for one in on_maintenance_saved or self.local.services
        )

    def start_backoff(self, reason: Reason, now: Instant, *, is_tied: bool) -> None:
        """Remember that this node is a last resort, until its failures have aged at least.

        `is_tied`: other groups make room for this one, or go with it.
        """
        costs = self.local.failure_reason and (is_tied or self.local.spec.failback is not None)
        self.failed_epochs |= {self.local.epoch} if costs else set()
        again = (
            now + (BACKOFF_BASE << min(len(self.failed_epochs) - 1, MAX_BACKOFF_DOUBLINGS))
            if costs
            else 0
        )
        until = max(self.backoff_until, self.failures_expire_at(), again)
        self.backoff_until, self.backoff_reason = until, self.local.failure_reason or reason

    def failures_expire_at(self) -> Instant:
        """Return when the failures that made this node unfit will have aged."""
        return max((one.failures_expire_at() for one in self.local.services), default=0)

    @property
    def score(self) -> int:
        """Return how well this node would do, by the word of its services and its health."""
        return self.health + sum(one.score for one in self._scored_services())

    def _scored_services(self) -> list[LocalService]:
        """Return the services whose scores count: not of those that the group goes on without; a
        restart on the spot takes its own back, and in a start a replica has one that is still to be
        promoted."""
        starts = self.local.phase is Phase.STARTING
        return [
            one
            for one in self.local.services
            if self.local.recovering is None
            and not one.is_optional
            and (not starts or (one.spec.promotable and one.is_ready))
        ]

    def has_nonexclusive_services(self) -> bool:
        """Tell whether anything may still run here, or is being stopped, that we may stop."""
        return (
            not self.local.held
            and not self.maintenance_epoch
            and any(one.action or one.role is not Role.STOPPED for one in self.local.services)
        )

    def is_news(self, now: Instant) -> bool:
        """Tell, once, whether others must know at once that this node became fit, or unfit, or
        that what another group waits for is up.

        All else can wait for the next heartbeat: of a thousand groups each comes up on its own.
        """
        before, self.told = (
            self.told,
            (self.is_eligible(now), self.dependency_depth > 0 and self.is_up()),
        )
        return before != self.told

    def abandon(self, epoch: Epoch) -> None:
        """Never use a right up to this epoch (again)."""
        self.abandoned = max(self.abandoned, epoch)

    def release_abandoned(self, successor: Grant | None, view: ClusterView, now: Instant) -> bool:
        """Say `done` for what is given up and verified to be stopped; True if that is news."""
        if self.local.is_active:
            # A later right may be given up while an earlier one is in use, and the other way
            # round: only what lies below the epoch in use is certainly over.
            settled = min(self.abandoned, self.local.epoch - 1)
        else:
            settled = self.abandoned
        if settled <= self.released or (
            successor is not None and is_stranded(successor, view, now)
        ):
            return False
        self.released = settled
        return True


def is_stranded(successor: Grant, view: ClusterView, now: Instant) -> bool:
    """Tell whether an heir is silent that has no lease without our credits.

    Nobody says `done` to it, or names it holder, before it is heard again or dead: who never had a
    reason to start need not be fenced (rule 13).
    """
    peer = view.detector.peers.get(successor.node)
    silent = peer is not None and now - (peer.last_seen_at or 0) > 3 * view.timing.interval // 2
    return silent and _is_needed_for_quorum(view.node, view, now)


def _is_needed_for_quorum(voter: NodeName, view: ClusterView, now: Instant) -> bool:
    """Tell whether nobody has a lease by credits without those of this voter."""
    others = {*view.remaining_voters(now)} - {voter}
    return voter in view.voters.voting and not view.quorum.is_majority(others)


def own_grants(view: ClusterView, plan: GroupPlan) -> list[Grant]:
    """Return the rights of this node's incarnation in a group."""
    return [
        grant
        for grant in plan.grants
        if grant.node == view.node and grant.incarnation == view.incarnation
    ]


def abandon_unusable_grants(
    rights: ManagedGroup, plan: GroupPlan, view: ClusterView, seat: LeaseManager
) -> None:
    """Give up each right that names a round that is over (rules 4, 5), or leaves (rules 11, 18)."""
    if plan.maintenance is Maintenance.ON:
        return
    if plan.maintenance is Maintenance.ENDING:
        if (
            plan.holder is not None
            and plan.holder.node == view.node
            and (not rights.local.is_active)
        ):
            rights.abandon(plan.holder.epoch)
        return
    for grant in own_grants(view, plan):
        unused = not rights.local.is_active or rights.local.epoch != grant.epoch
        # Others wait for this word: also of an heir that cannot run it, nor read that it is out.
        told = (
            grant in plan.revoked
            or (plan.handover and grant == plan.holder)
            or (
                grant == plan.successor
                and (view.plan_lag.missed if rights.condition_failure else view.plan_lag.is_behind)
            )
        )
        if (told and unused) or rights.is_unconfigured or seat.has_ended(grant.lease_id):
            rights.abandon(grant.epoch)


def find_activation(
    rights: ManagedGroup, plan: GroupPlan, view: ClusterView, seat: LeaseManager, now: Instant
) -> Activation | None:
    """Return the right that this node may become active under now (rule 10)."""
    if not seat.is_valid(now) or plan.maintenance in (Maintenance.ON, Maintenance.ENDING):
        return None
    holder, successor = plan.holder, plan.successor
    if seat.state is not LeaseState.ZK_LEASE and view.evicted_by(view.node, seat.lease_id, now):
        return None
    doubts = (*plan.unclean, *unplanned_stop_failures(rights.name, view, now))
    if (
        holder is not None
        and _names_own_lease(holder, view, seat)
        and (_is_usable(rights, holder, view))
    ):
        if plan.handover:
            return None
        cause = Cause(Code.ASSIGNED(), target=holder.node)
        # The first owner ever probes before it claims; later the former one is known to be out.
        probe = "before" if holder.epoch == 1 else "beside"
        return Activation(holder, cause, probe, doubts)
    if (
        successor is None
        or holder is None
        or not _names_own_lease(successor, view, seat)
        or (not _is_usable(rights, successor, view) or not seat.is_online())
    ):
        return None
    # Where we live by its credits, it may have kept its word to itself: see `is_helpless`.
    if view.has_released(holder, rights.name) and (
        view.has_released(holder, rights.name, explicit=True)
        or not _is_needed_for_quorum(holder.node, view, now)
    ):
        cause = Cause(
            Code.HOLDER_RELEASED(node=holder.node),
            planned=plan.handover,
            origin=holder.node,
            target=successor.node,
        )
        return Activation(successor, cause, "none", doubts)
    accusers = view.evicted_by(holder.node, holder.lease_id, now)
    if accusers:
        reason = Code.HOLDER_EVICTED(node=holder.node, voters=", ".join(accusers))
        cause = Cause(reason, origin=holder.node, target=successor.node)
        return Activation(successor, cause, "beside", (*doubts, holder))
    return None


def _names_own_lease(grant: Grant, view: ClusterView, seat: LeaseManager) -> bool:
    return grant.node == view.node and grant.lease_id == seat.lease_id


def _is_usable(rights: ManagedGroup, grant: Grant, view: ClusterView) -> bool:
    return (
        grant.epoch > rights.released
        and grant.epoch > rights.abandoned
        and view.groups.epochs.get(rights.name, 0) <= grant.epoch
        and all(
            word.epoch < grant.epoch  # else another node is active under this, or a later
            for _, word in view.groups.reports.get(rights.name, {}).values()
        )
    )


def stop_reason(
    rights: ManagedGroup,
    plan: GroupPlan | None,
    view: ClusterView,
    seat: LeaseManager,
    now: Instant,
) -> Reason | None:
    """Say why an active group must stop here, or nothing if it may go on (rule 11)."""
    epoch = rights.local.epoch
    if rights.maintenance_epoch:
        return None
    if not seat.is_valid(now):
        return Code.LEASE_LOST()
    if plan is None:
        return None
    if plan.maintenance is Maintenance.ENDING:
        # The plan may still name the incarnation that entered maintenance (rule 22).
        return None
    if not any(grant.epoch == epoch for grant in own_grants(view, plan)):
        return Code.GRANT_REMOVED()
    if plan.handover and plan.holder is not None and plan.holder.epoch == epoch:
        return Code.HANDOVER()
    if plan.holder is not None and plan.holder.epoch > epoch:
        return Code.NEWER_HOLDER(epoch=plan.holder.epoch)
    heard = view.groups.epochs.get(rights.name, 0)
    if heard > epoch:
        return Code.NEWER_EPOCH(epoch=heard)
    # On a claim no heir stands that could act on accusations (rule 19).
    if seat.state is not LeaseState.ZK_LEASE:
        accusers = view.evicted_by(view.node, seat.lease_id, now)
        if accusers:
            return Code.SELF_EVICTED(voters=", ".join(accusers))
    return None


def may_step_down(rights: ManagedGroup, plan: GroupPlan, view: ClusterView, now: Instant) -> bool:
    """Tell whether a holder that must leave may release to an heir that is ready (rule 12); to any
    fit node where it missed who is heir."""
    holder, successor = plan.holder, plan.successor
    if holder is None or holder.epoch != rights.local.epoch:
        return False
    if len(rights.step_downs) == MAX_STEP_DOWNS and now - rights.step_downs[-1] < STEP_DOWN_WINDOW:
        return False
    heard = [
        said
        for said in view.detector.reachable_heartbeats(now)
        if not rights.attribute_failure or said.config == view.digest
    ]  # knows what our file needs
    if successor is not None and is_successor_ready(successor, rights.name, view, now):
        return any(said.sender == successor.node for said in heard)
    return view.plan_lag.missed and any(
        said.zk_usable
        and not said.expired
        and said.sender in rights.local.spec.nodes
        and ((word := said.report(rights.name)) is None or word.eligible)
        for said in heard
    )


def is_successor_ready(successor: Grant, group: GroupName, view: ClusterView, now: Instant) -> bool:
    """Tell whether an heir would take over at once, by its own word (rule 12)."""
    word, said = view.report(successor, group), view.detector.last_heartbeat(successor.node, now)
    return bool(
        word
        and word.eligible
        and not word.waits
        and said
        and said.lease_id == successor.lease_id
        and not said.expired
        and view.detector.is_mutually_reachable(successor.node, now)
    )


def advance_maintenance(
    rights: ManagedGroup,
    plan: GroupPlan | None,
    view: ClusterView,
    seat: LeaseManager,
    now: Instant,
) -> list[Effect]:
    """Take the next step that the plan's word on maintenance asks of this node."""
    local, holder = rights.local, plan.holder if plan is not None else None
    if plan is None or not local.is_active or rights.keeping:
        return []
    owner = holder is not None and holder.node == view.node and holder.epoch == local.epoch
    if plan.maintenance is Maintenance.ON and owner and not rights.maintenance_epoch:
        if local.phase is not Phase.ACTIVE:
            if local.failure_reason:  # it does not start: what is tried now is in somebody's way
                rights.abandon(local.epoch)
            return []
        rights.keeping = True
        return [SaveMaintenance(group=rights.name, epoch=local.epoch, on=True)]
    if not rights.maintenance_epoch:
        return []
    ends = plan.maintenance is Maintenance.ENDING and owner and seat.is_valid(now)
    # Or the plan has moved on without us, by an operator's word: what is here must stop.
    if not ends and plan.maintenance is not Maintenance.OFF and owner:
        return []
    rights.keeping = True
    if ends and local.spec.has_addresses:
        return [*local.arm(), UnpinAddresses(group=rights.name, epoch=local.epoch)]
    return [*local.arm(), SaveMaintenance(group=rights.name, epoch=local.epoch, on=False)]


def is_maintenance_end_requested(
    rights: ManagedGroup, plan: GroupPlan | None, view: ClusterView
) -> bool:
    """Tell whether somebody asks for its end: who is not the owner looks what runs there first."""
    return (
        plan is not None
        and plan.maintenance is Maintenance.ON
        and (
            not rights.local.spec.clone
            and any(
                [
                    one.kind == "maintenance-off"
                    and one.state == "open"
                    and one.group in ("", rights.name)
                    for one, _ in view.requests.values()
                ]
            )
        )
    )


def on_addresses_unpinned(rights: ManagedGroup, event: AddressesAdded) -> list[Effect] | None:
    """The addresses have lifetimes again, or were not there: forget maintenance on disk. None: the
    answer belongs to a claim, and not to TightenAddresses."""
    if not (rights.maintenance_epoch and rights.keeping and event.epoch == rights.local.epoch):
        return None
    if not event.ok:
        rights.abandon(rights.local.epoch)
    return [SaveMaintenance(group=rights.name, epoch=rights.local.epoch, on=False)]


def on_maintenance_saved(rights: ManagedGroup, event: MaintenanceSaved) -> list[Effect]:
    """The disk knows: go on."""
    if not rights.keeping:
        return []
    local = rights.local
    if event.on and local.phase is not Phase.ACTIVE:
        # It stopped, or is stopping, while the disk was slow: there is nothing to leave in place.
        return [SaveMaintenance(group=rights.name, epoch=0, on=False)]
    rights.keeping = False
    if event.on:
        rights.maintenance_epoch = local.epoch
        return [
            *local.disarm(),
            PinAddresses(group=rights.name),
            Log(reason=Code.MAINTENANCE_ON(), group=rights.name),
        ]
    if not rights.maintenance_epoch:
        return []
    rights.maintenance_epoch = 0
    return [Log(reason=Code.MAINTENANCE_OFF(), group=rights.name)]
