"""What of other groups a group waits for, once its right is granted and before it starts.

Its own right says that it may start here as far as it goes itself. How it stands to other groups
is looked at by whoever starts it, at that moment: an heir asks nobody, and what it requires may be
taking over at the same time on yet another node.

A node that gave a group up gets another chance while no node has it up, in turn (rule 12).

What a node's attributes say for and against it: gates of groups, and its health.

An attribute whose name begins with `#health` is a judgement of health, as in Pacemaker (Pacemaker
Explained, "Tracking Node Health"): red keeps all groups away, a number is added to every score.

What a node says of a group that does not go on by itself there, or takes its time.
"""

from collections.abc import Callable, Mapping

from hamgr.engine.grants import BACKOFF_BASE, STEP_DOWN_WINDOW, ManagedGroup, may_step_down
from hamgr.engine.group import LocalGroup
from hamgr.engine.service import LocalService
from hamgr.engine.view import ClusterView
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED
from hamgr.model.spec import FORBIDDEN, MANDATORY, ClusterSpec, GroupSpec
from hamgr.model.types import (
    NEVER,
    RESTART_PAUSE,
    SECOND,
    GroupName,
    Instant,
    OnFailure,
    Phase,
    Role,
)

Groups = Mapping[GroupName, ManagedGroup]


def start_wait_reason(
    spec: GroupSpec, groups: Groups, view: ClusterView, now: Instant
) -> Reason | None:
    """Say which group keeps another from starting here, or nothing.

    `requires`, and `with` one that runs everywhere: those first, as Pacemaker's mandatory ordering
    of starts (Pacemaker Explained, "Specifying the Order"); `apart`: not beside it.
    """
    for foe in view.spec.anti_colocated.get(spec.name, ()):
        if foe in groups and _may_run_here(groups[foe]):
            return Code.ANTI_COLOCATED(group=foe)
    for name in spec.start_after:
        if not is_up(name, groups, view, now):
            return Code.NOT_ACTIVE(group=name)
    for one in view.spec.colocation_targets(spec):
        if (one.clone or one.name in spec.start_after) and not (
            one.name in groups and groups[one.name].is_up()
        ):
            return Code.NOT_ACTIVE_ON(group=one.name, node=view.node)
    return None


def colocation_step_down_reason(
    rights: ManagedGroup, groups: Groups, view: ClusterView, now: Instant
) -> Reason | None:
    """Say with which group a healthy one leaves this node, or nothing: after one that it must be
    with, and, if no leader can tell us to, for one that must be with it, or without one that runs
    everywhere but not here (rule 12). They have one heir."""
    file, spec, planned = view.spec, rights.local.spec, view.planned
    is_led = (
        view.records.connected
        and view.leader is not None
        and (view.detector.is_mutually_reachable(view.leader.node, now))
    )
    successor = planned.get(rights.name, UNPLANNED).successor
    if (
        not is_led
        and not file.is_dependent(spec)
        and (lacks := _missing_clone(spec, groups, file, now))
    ):
        return Code.CLONE_DOWN(group=lacks)
    for name in file.colocated(spec):
        one, plan = groups.get(name), planned.get(name, UNPLANNED)
        heirs = [grant and grant.node for grant in (successor, plan.successor)]
        if (
            one is None
            or plan.holder is None
            or plan.holder.node != view.node
            or not (view.plan_lag.missed or (heirs[0] and heirs[0] == heirs[1]))
        ):
            continue
        if name not in file.dependents.get(rights.name, ()):
            if one.abandoned >= plan.holder.epoch:
                return Code.COLOCATED_LEFT(group=name)
        elif not is_led and (
            one.local.spec.priority >= spec.priority
            and may_step_down(one, plan, view, now)
            and (one.step_down_reason() or _missing_clone(one.local.spec, groups, file, now))
        ):
            return Code.DEPENDENT_LEAVING(group=name)
    return None


def _missing_clone(spec: GroupSpec, groups: Groups, file: ClusterSpec, now: Instant) -> GroupName:
    """Return what runs everywhere, and a group must be with, but is down here; or nothing."""
    return next(
        (
            one.name
            for one in file.colocation_targets(spec)
            if one.clone and not (one.name in groups and groups[one.name].is_eligible(now))
        ),
        "",
    )


def must_stop_nonexclusive(
    rights: ManagedGroup, groups: Groups, view: ClusterView, now: Instant, *, stopping: bool
) -> bool:
    """Tell whether nothing of a group rests here: in standby, and where it runs everywhere also as
    its own conditions fail, unless it is up nowhere else, or for the sake of other groups.

    A node is given to one that must be apart only if that comes first. Of two that run everywhere
    the one that is decided first stays, as long as it can.
    """
    spec, empties = rights.local.spec, stopping or view.is_standby()
    if not spec.clone:
        return empties
    if not any(
        one.known and (one.action or one.role is not Role.STOPPED) for one in rights.local.services
    ):
        return (
            empties
            or bool(
                rights.condition_failure
                or rights.attribute_failure
                or start_wait_reason(spec, groups, view, now)
            )
            or _clone_violates_constraint(rights, groups, view, now)
        )
    if _has_active_dependent(spec, groups, empties, stopping):
        return False
    unfit = bool(rights.condition_failure or rights.attribute_failure) or view.is_standby()
    return (
        stopping
        or (unfit and not _is_last_instance(spec, view, now))
        or (_clone_violates_constraint(rights, groups, view, now))
    )


def _clone_violates_constraint(
    rights: ManagedGroup, groups: Groups, view: ClusterView, now: Instant
) -> bool:
    """Tell whether other groups have it that one which runs everywhere does not do so here."""
    spec = rights.local.spec
    for name in view.spec.anti_colocated.get(rights.name, ()):
        foe = groups.get(name)
        if foe is not None and foe.local.spec.clone:
            if foe.is_eligible(now) and (-foe.local.spec.priority, name) < (
                -spec.priority,
                spec.name,
            ):
                return True
        elif _is_assigned_here(name, groups, view):
            return True
    return bool(_missing_clone(spec, groups, view.spec, now)) or any(
        not _is_assigned_here(target.name, groups, view)
        for target in view.spec.colocation_targets(spec)
        if not target.clone
    )


def _has_active_dependent(spec: GroupSpec, groups: Groups, empties: bool, stopping: bool) -> bool:
    """Tell whether one that must be with a group is active here: it leaves first, unless it is left
    in place. So does one that requires it, where the whole node is emptied."""
    return any(
        (empties and spec.name in one.local.spec.start_after)
        or any(tie.mandatory and tie.group == spec.name for tie in one.local.spec.colocate_with)
        for one in groups.values()
        if one.local.is_active and not (stopping and one.maintenance_epoch)
    )


def _is_last_instance(spec: GroupSpec, view: ClusterView, now: Instant) -> bool:
    """Tell whether a group is up on no node that can have it, by our file, and is not in standby:
    what is there stays there."""
    plan = view.plan
    return plan is not None and not any(
        said.config == view.digest
        and said.sender in spec.nodes
        and said.sender not in plan.standby
        and (word := said.report(spec.name)) is not None
        and word.up
        and word.eligible
        for said in view.detector.reachable_heartbeats(now)
    )


def _is_assigned_here(name: GroupName, groups: Groups, view: ClusterView) -> bool:
    """Tell whether a group is active here, or is to be: without ZooKeeper a plan is of the past."""
    one, holder = groups.get(name), view.planned.get(name, UNPLANNED).holder
    return one is not None and (
        one.local.is_active
        or (holder is not None and holder.node == view.node and one.abandoned < holder.epoch)
    )


def _may_run_here(rights: ManagedGroup) -> bool:
    """Tell whether a group runs here, or may do so."""
    return rights.local.is_active or (
        rights.local.spec.clone
        and any(one.action or one.role is not Role.STOPPED for one in rights.local.services)
    )


def is_up(name: GroupName, groups: Groups, view: ClusterView, now: Instant) -> bool:
    """Tell whether a group is completely started somewhere, by the newest word of who is heard."""
    if name in groups and groups[name].is_up():
        return True
    spec, plan = view.spec.group(name), view.plan
    if spec is None or plan is None:
        return False
    owners = (
        spec.nodes
        if spec.clone
        else [grant.node for grant in plan.groups.get(name, UNPLANNED).grants]
    )
    for node in owners:
        said, peer = view.detector.last_heartbeat(node, now), view.detector.peers.get(node)
        word = said.report(name) if said is not None else None
        # A life that is known from the seat alone has said nothing yet.
        if (
            word is not None
            and word.up
            and bool(word.epoch) is not spec.clone
            and (said is not None and peer is not None and said.lease_id == peer.known)
        ):
            return True
    return False


def update_backoff(rights: ManagedGroup, groups: Groups, view: ClusterView, now: Instant) -> None:
    """Give this node another chance with a group, take it back, or forget that it failed here."""
    if rights.local.phase is Phase.ACTIVE:
        rights.backoff_until = 0
        if now >= rights.local.active_since + BACKOFF_BASE:
            rights.failed_epochs.clear()
    services, barred = rights.local.services, now < rights.backoff_until
    if not barred and not any([one.start_at for one in services]):
        rights.retry_at, rights.may_retry = NEVER, False
        return
    holder = view.planned.get(rights.name, UNPLANNED).holder
    word = view.report(holder, rights.name) if holder is not None else None
    fails = bool(
        holder and word and word.epoch == holder.epoch and (word.failed or not word.eligible)
    )
    is_down = fails or not is_up(rights.name, groups, view, now)
    if not is_down or not (fails or holder is None):
        rights.retry_at, rights.may_retry = NEVER, False
        if is_down and barred and holder and view.detector.is_reachable(holder.node, now):
            # Another node is at it: nothing ages before that has worked, or failed as well.
            rights.backoff_until = max(rights.backoff_until, now + RESTART_PAUSE)
        return
    if now >= rights.retry_at:
        # It costs others nothing; or, once as its failures have aged, those alone that go along.
        spec, led = rights.local.spec, {*view.spec.dependents.get(rights.name, ())}
        up = {name for name in view.spec.colocated(spec) if is_up(name, groups, view, now)}
        rights.retry_at, rights.may_retry = (
            NEVER,
            not start_wait_reason(spec, groups, view, now)
            and (
                not up
                or (
                    up <= led
                    and len(rights.failed_epochs) < 2
                    and now >= rights.failures_expire_at()
                )
            ),
        )
        for one in services:
            one.start_at = min(one.start_at, now)
    # Whoever has tried more often waits longer: others have not had their turn.
    turns = sum(now - at < STEP_DOWN_WINDOW for at in rights.step_downs)
    rights.retry_at = min(rights.retry_at, now + RESTART_PAUSE * max(turns, 1))


HEALTH_PREFIX, RED = "#health", "red"
COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    ">=": lambda is_, wants: is_ >= wants,
    "<=": lambda is_, wants: is_ <= wants,
    ">": lambda is_, wants: is_ > wants,
    "<": lambda is_, wants: is_ < wants,
}


class NodeAttributes:
    """The attributes of this node: those of the file, and what was set since."""

    def __init__(self, view: ClusterView, groups: Groups) -> None:
        self._view, self._groups = view, groups
        self._changed: dict[str, str | None] = {}
        self.evaluate()

    def change(self, name: str, value: str | None) -> None:
        """Take in another value; None: what the file says counts no more."""
        self._changed[name] = value
        self.evaluate()

    def evaluate(self) -> None:
        """Note anew for each group what keeps it from this node, and what adds to its score."""
        node = self._view.spec.node(self._view.node)
        merged = {**(node.attributes if node is not None else {}), **self._changed}
        known = {name: value for name, value in merged.items() if value is not None}
        for rights in self._groups.values():
            rights.attribute_failure = red_health_attribute(known) or unmet_attribute_rule(
                rights.local.spec.node_attributes, known
            )
            rights.health = health_score(known)


def unmet_attribute_rule(needs: Mapping[str, str], attributes: Mapping[str, str]) -> Reason | None:
    """Say what of the needs of a group a node does not have, or nothing.

    A need is a text that the attribute must be, or `!=` and one that it must not be, or `>=`, `<=`,
    `>` or `<` and a number.
    """
    for name, need in needs.items():
        value = attributes.get(name)
        if not _meets(value, need):
            if value is None:
                return Code.ATTRIBUTE_UNSET(attribute=name, required=need)
            return Code.ATTRIBUTE(attribute=name, value=value, required=need)
    return None


def _meets(value: str | None, need: str) -> bool:
    if need.startswith("!="):
        return value != need[2:].strip()
    for sign, compares in COMPARISONS.items():
        if need.startswith(sign):
            is_, wants = parse_number(value or ""), parse_number(need[len(sign) :])
            return is_ is not None and wants is not None and compares(is_, wants)
    return value == need


def parse_number(text: str) -> float | None:
    """Return the number that a text is, or None."""
    try:
        found = float(text)
    except ValueError:
        return None
    return found if found == found else None  # but for "nan"


def red_health_attribute(attributes: Mapping[str, str]) -> Reason | None:
    """Say which judgement of health is red, or nothing."""
    return next(
        (
            Code.UNHEALTHY(attribute=name)
            for name, value in attributes.items()
            if name.startswith(HEALTH_PREFIX) and value == RED
        ),
        None,
    )


def health_score(attributes: Mapping[str, str]) -> int:
    """Return what a node's health adds to its score for every group."""
    found = [
        parse_number(value) for name, value in attributes.items() if name.startswith(HEALTH_PREFIX)
    ]
    return sum(int(max(FORBIDDEN, min(one, MANDATORY))) for one in found if one is not None)


SLOW_SECONDS = (1, 10, 60, 600, 3600)
"""Durations at which a slow step is reported. They are coarse so that heartbeats rarely change."""


def has_orphans(groups: Groups) -> bool:
    """Tell whether anything that the configuration has no more is still to be stopped here, or to
    be looked for: of a group that goes also what rests."""
    return any(
        (rights.is_unconfigured and rights.local.is_active)
        or any(
            one.is_orphan or (rights.is_unconfigured and not one.is_in(Role.STOPPED))
            for one in rights.local.services
        )
        for rights in groups.values()
    )


def unexpected_instance(local: LocalGroup) -> Reason | None:
    """Say what does here what only the active node may do, and is not being taken down: it was
    found as maintenance is to end (rule 22), or does not stop."""
    for one in local.services if not (local.is_active or local.spec.clone) else ():
        if (
            one.known
            and one.role > one.inactive_role(hosting=True, everywhere=False)
            and not one.is_orphan
        ):
            if local.searched and one.sure:
                return Code.STRAY(service=one.spec.name, state=one.state)
            if one.retry_at and not local.held:
                return Code.STRAY_NO_STOP(service=one.spec.name, detail=one.reason)
    return None


def is_probe_pending(local: LocalGroup) -> bool:
    """Tell whether something may have been started here in maintenance, as far as drivers tell."""
    return (
        local.held
        and not local.spec.clone
        and (
            bool(unexpected_instance(local))
            or any(
                [
                    one.spec.has_status and not (local.searched and one.known)
                    for one in local.services
                ]
            )
        )
    )


def note_progress(rights: ManagedGroup, now: Instant) -> None:
    """Remember since when the present step of a group is under way."""
    local = rights.local
    step = (
        ()
        if local.phase in (Phase.INACTIVE, Phase.ACTIVE)
        else (local.phase, local.addresses, *(one.action for one in local.services))
    )
    if step != rights.under_way[0]:
        rights.under_way = step, now


def group_problem(rights: ManagedGroup, now: Instant) -> Reason | None:
    """Say what is wrong with a group on this node, or nothing."""
    if rights.wait_reason or rights.stop_wait:
        return Code.WAITS(cause=rights.wait_reason or rights.stop_wait)
    local = rights.local
    failed = None
    for one in local.services if local.is_active else ():
        if one.blocked and (not local.stop_failure or one.spec.on_failure is OnFailure.FENCE):
            code = Code.WANTS_FENCING if local.stop_failure else Code.IS_BLOCKED
            return code(service=one.spec.name, detail=one.reason)
        if one.reason and not one.sure:
            failed = failed or _service_problem(one, local)
    if local.phase in (Phase.STARTING, Phase.STOPPING):
        failed = local.stop_failure or local.failure_reason or failed
    elapsed = now - rights.under_way[1]
    seconds = max([step for step in SLOW_SECONDS if elapsed >= step * SECOND], default=0)
    slow = _step_in_progress(local, seconds) if seconds and not local.stop_failure else None
    return Code.BOTH(first=failed, second=slow) if failed and slow else failed or slow


def _service_problem(service: LocalService, local: LocalGroup) -> Reason | None:
    if not service.is_orphan:
        return Code.FAILED(service=service.spec.name, detail=service.reason)
    new = ", ".join(
        one.spec.name for one in local.services if one.is_optional and not one.is_orphan
    )
    if new:
        return Code.ORPHAN_BLOCKS(waiting=new, service=service.spec.name, detail=service.reason)
    return Code.ORPHAN(service=service.spec.name, detail=service.reason)


def _step_in_progress(local: LocalGroup, seconds: int) -> Reason | None:
    """Say which step of a start or a stop is under way, or nothing."""
    if local.phase not in (Phase.STARTING, Phase.STOPPING):
        return None
    for one in local.services:
        if one.action:
            return Code.SLOW(service=one.spec.name, state=one.state, seconds=seconds)
    if local.phase is Phase.STARTING:  # or it pauses before the next attempt
        claims = local.spec.has_addresses and all(
            one.is_in(one.active_role) for one in local.services
        )
        return Code.SLOW_VIPS(action="adding", seconds=seconds) if claims else None
    return (
        Code.SLOW_VIPS(action="removing", seconds=seconds) if local.addresses != "absent" else None
    )


def would_wait(spec: GroupSpec, groups: Groups, file: ClusterSpec) -> bool:
    """Tell whether an heir could not start a group: one that must be apart is there, or what runs
    everywhere, and the group must be with, is not. Nobody releases it to such a one (rule 12)."""
    return any(
        name in groups and (groups[name].local.is_active or groups[name].is_up())
        for name in file.anti_colocated.get(spec.name, ())
    ) or any(
        one.clone and not (one.name in groups and groups[one.name].is_up())
        for one in file.colocation_targets(spec)
    )


def is_last_resort_only(rights: ManagedGroup, now: Instant) -> bool:
    """Tell whether a node is not fit for one reason alone: a service failed beyond its limit; or
    fails so where it has the group."""
    local = rights.local
    if local.is_active and local.failure_reason:
        return True
    if rights.condition_failure or rights.attribute_failure or rights.is_unconfigured:
        return False
    if local.spec.clone:
        return any(one.has_failed or one.blocked for one in local.services)
    return now < rights.backoff_until and not rights.service_ineligibility()


def is_replica_starting(rights: ManagedGroup) -> bool:
    """Tell whether only a replica that is being started, the first time, makes a node unfit."""
    services = rights.local.services
    other = (
        rights.local.is_active
        or rights.condition_failure
        or rights.attribute_failure
        or any(one.blocked or (one.failure_times and not one.has_worked) for one in services)
    )
    return not other and any(one.spec.promotable and not one.is_ready for one in services)
