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

from hamgr.engine.grants import RELEASE_WINDOW, ROOM_AGAIN, GroupRights, may_release
from hamgr.engine.group import LocalGroup
from hamgr.engine.service import LocalService
from hamgr.engine.view import Knowledge
from hamgr.model.heartbeat import STRAY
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

Groups = Mapping[GroupName, GroupRights]


def hindrance(spec: GroupSpec, ours: Groups, knowledge: Knowledge, now: Instant) -> str:
    """Say which group keeps another from starting here, or nothing.

    `requires`, and `with` one that runs everywhere: those first, as Pacemaker's mandatory ordering
    of starts (Pacemaker Explained, "Specifying the Order"); `apart`: not beside it.
    """
    for foe in knowledge.spec.foes.get(spec.name, ()):
        if foe in ours and _is_here(ours[foe]):
            return f"{foe} is active here, and must be apart from it"
    for name in spec.requires:
        if not is_up(name, ours, knowledge, now):
            return f"{name} is not active"
    for one in knowledge.spec.targets(spec):
        if (one.everywhere or one.name in spec.requires) and not (
            one.name in ours and ours[one.name].is_up()
        ):
            return f"{one.name} is not active on {knowledge.node}"
    return ""


def leaves_along(rights: GroupRights, ours: Groups, knowledge: Knowledge, now: Instant) -> str:
    """Say with which group a healthy one leaves this node, or nothing: after one that it must be
    with, and, if no leader can tell us to, for one that must be with it, or without one that runs
    everywhere but not here (rule 12). They have one heir."""
    file, spec, planned = knowledge.spec, rights.local.spec, knowledge.planned
    is_led = (
        knowledge.connected
        and knowledge.leader is not None
        and (knowledge.liveness.hears_us(knowledge.leader.node, now))
    )
    heir = planned.get(rights.name, UNPLANNED).heir
    if not is_led and not file.follows(spec) and (lacks := _let_down_by(spec, ours, file, now)):
        return f"{lacks}, which it must be with, is down here"
    for name in file.near(spec):
        one, plan = ours.get(name), planned.get(name, UNPLANNED)
        heirs = [right and right.node for right in (heir, plan.heir)]
        if (
            one is None
            or plan.holder is None
            or plan.holder.node != knowledge.node
            or not (knowledge.missed or (heirs[0] and heirs[0] == heirs[1]))
        ):
            continue
        if name not in file.led.get(rights.name, ()):
            if one.given_up >= plan.holder.epoch:
                return f"{name}, which it must be with, has left"
        elif not is_led and (
            one.local.spec.priority >= spec.priority
            and may_release(one, plan, knowledge, now)
            and (one.wants_release() or _let_down_by(one.local.spec, ours, file, now))
        ):
            return f"{name}, which must be with it, has to leave"
    return ""


def _let_down_by(spec: GroupSpec, ours: Groups, file: ClusterSpec, now: Instant) -> GroupName:
    """Return what runs everywhere, and a group must be with, but is down here; or nothing."""
    return next(
        (
            one.name
            for one in file.targets(spec)
            if one.everywhere and not (one.name in ours and ours[one.name].is_fit(now))
        ),
        "",
    )


def keeps_away(
    rights: GroupRights, ours: Groups, knowledge: Knowledge, now: Instant, *, stopping: bool
) -> bool:
    """Tell whether nothing of a group rests here: in standby, and where it runs everywhere also as
    its own conditions fail, unless it is up nowhere else, or for the sake of other groups.

    A node is given to one that must be apart only if that comes first. Of two that run everywhere
    the one that is decided first stays, as long as it can.
    """
    spec, empties = rights.local.spec, stopping or knowledge.is_drained()
    if not spec.everywhere:
        return empties
    if not any(
        one.known and (one.acting or one.role is not Role.STOPPED) for one in rights.local.services
    ):
        return (
            empties
            or bool(
                rights.condition_why or rights.gate_why or hindrance(spec, ours, knowledge, now)
            )
            or _gives_way(rights, ours, knowledge, now)
        )
    if _is_leaned_on(spec, ours, empties, stopping):
        return False
    unfit = bool(rights.condition_why or rights.gate_why) or knowledge.is_drained()
    return (
        stopping
        or (unfit and not _is_last(spec, knowledge, now))
        or (_gives_way(rights, ours, knowledge, now))
    )


def _gives_way(rights: GroupRights, ours: Groups, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether other groups have it that one which runs everywhere does not do so here."""
    spec = rights.local.spec
    for name in knowledge.spec.foes.get(rights.name, ()):
        foe = ours.get(name)
        if foe is not None and foe.local.spec.everywhere:
            if foe.is_fit(now) and (-foe.local.spec.priority, name) < (-spec.priority, spec.name):
                return True
        elif _is_ours(name, ours, knowledge):
            return True
    return bool(_let_down_by(spec, ours, knowledge.spec, now)) or any(
        not _is_ours(target.name, ours, knowledge)
        for target in knowledge.spec.targets(spec)
        if not target.everywhere
    )


def _is_leaned_on(spec: GroupSpec, ours: Groups, empties: bool, stopping: bool) -> bool:
    """Tell whether one that must be with a group is active here: it leaves first, unless it is left
    in place. So does one that requires it, where the whole node is emptied."""
    return any(
        (empties and spec.name in one.local.spec.requires)
        or any(tie.mandatory and tie.group == spec.name for tie in one.local.spec.beside)
        for one in ours.values()
        if one.local.is_active and not (stopping and one.maintained)
    )


def _is_last(spec: GroupSpec, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether a group is up on no node that can have it, by our file, and is not in standby:
    what is there stays there."""
    plan = knowledge.plan
    return plan is not None and not any(
        said.config == knowledge.digest
        and said.sender in spec.nodes
        and said.sender not in plan.standby
        and (word := said.word(spec.name)) is not None
        and word.up
        and word.fit
        for said in knowledge.liveness.heard(now)
    )


def _is_ours(name: GroupName, ours: Groups, knowledge: Knowledge) -> bool:
    """Tell whether a group is active here, or is to be: without ZooKeeper a plan is of the past."""
    one, holder = ours.get(name), knowledge.planned.get(name, UNPLANNED).holder
    return one is not None and (
        one.local.is_active
        or (holder is not None and holder.node == knowledge.node and one.given_up < holder.epoch)
    )


def _is_here(rights: GroupRights) -> bool:
    """Tell whether a group runs here, or may do so."""
    return rights.local.is_active or (
        rights.local.spec.everywhere
        and any(one.acting or one.role is not Role.STOPPED for one in rights.local.services)
    )


def is_up(name: GroupName, ours: Groups, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether a group is completely started somewhere, by the newest word of who is heard."""
    if name in ours and ours[name].is_up():
        return True
    spec, plan = knowledge.spec.group(name), knowledge.plan
    if spec is None or plan is None:
        return False
    owners = (
        spec.nodes
        if spec.everywhere
        else [right.node for right in plan.groups.get(name, UNPLANNED).rights]
    )
    for node in owners:
        said, peer = knowledge.liveness.says(node, now), knowledge.liveness.peers.get(node)
        word = said.word(name) if said is not None else None
        # A life that is known from the seat alone has said nothing yet.
        if (
            word is not None
            and word.up
            and bool(word.epoch) is not spec.everywhere
            and (said is not None and peer is not None and said.life == peer.known)
        ):
            return True
    return False


def weigh(rights: GroupRights, ours: Groups, knowledge: Knowledge, now: Instant) -> None:
    """Give this node another chance with a group, take it back, or forget that it failed here."""
    if rights.local.phase is Phase.ACTIVE:
        rights.unfit_until = 0
        if now >= rights.local.active_since + ROOM_AGAIN:
            rights.setbacks.clear()
    services, barred = rights.local.services, now < rights.unfit_until
    if not barred and not any([one.start_at for one in services]):
        rights.again_at, rights.has_chance = NEVER, False
        return
    holder = knowledge.planned.get(rights.name, UNPLANNED).holder
    word = knowledge.word(holder, rights.name) if holder is not None else None
    fails = bool(holder and word and word.epoch == holder.epoch and (word.failed or not word.fit))
    is_down = fails or not is_up(rights.name, ours, knowledge, now)
    if not is_down or not (fails or holder is None):
        rights.again_at, rights.has_chance = NEVER, False
        if is_down and barred and holder and knowledge.liveness.is_heard(holder.node, now):
            # Another node is at it: nothing ages before that has worked, or failed as well.
            rights.unfit_until = max(rights.unfit_until, now + RESTART_PAUSE)
        return
    if now >= rights.again_at:
        # It costs others nothing; or, once as its failures have aged, those alone that go along.
        spec, led = rights.local.spec, {*knowledge.spec.led.get(rights.name, ())}
        up = {name for name in knowledge.spec.near(spec) if is_up(name, ours, knowledge, now)}
        rights.again_at, rights.has_chance = (
            NEVER,
            not hindrance(spec, ours, knowledge, now)
            and (
                not up or (up <= led and len(rights.setbacks) < 2 and now >= rights.fit_again_at())
            ),
        )
        for one in services:
            one.start_at = min(one.start_at, now)
    # Whoever has tried more often waits longer: others have not had their turn.
    turns = sum(now - at < RELEASE_WINDOW for at in rights.releases)
    rights.again_at = min(rights.again_at, now + RESTART_PAUSE * max(turns, 1))


HEALTH, RED = "#health", "red"
COMPARE: dict[str, Callable[[float, float], bool]] = {
    ">=": lambda is_, wants: is_ >= wants,
    "<=": lambda is_, wants: is_ <= wants,
    ">": lambda is_, wants: is_ > wants,
    "<": lambda is_, wants: is_ < wants,
}


class Gates:
    """The attributes of this node: those of the file, and what was set since."""

    def __init__(self, knowledge: Knowledge, groups: Groups) -> None:
        self._knowledge, self._groups = knowledge, groups
        self._changed: dict[str, str | None] = {}
        self.weigh()

    def change(self, name: str, value: str | None) -> None:
        """Take in another value; None: what the file says counts no more."""
        self._changed[name] = value
        self.weigh()

    def weigh(self) -> None:
        """Note anew for each group what keeps it from this node, and what adds to its score."""
        node = self._knowledge.spec.node(self._knowledge.node)
        merged = {**(node.attributes if node is not None else {}), **self._changed}
        known = {name: value for name, value in merged.items() if value is not None}
        for rights in self._groups.values():
            rights.gate_why = illness(known) or lacking(rights.local.spec.needs, known)
            rights.health = health(known)


def lacking(needs: Mapping[str, str], attributes: Mapping[str, str]) -> str:
    """Say what of the needs of a group a node does not have, or nothing.

    A need is a text that the attribute must be, or `!=` and one that it must not be, or `>=`, `<=`,
    `>` or `<` and a number.
    """
    for name, need in needs.items():
        value = attributes.get(name)
        if not _meets(value, need):
            shown = "not set" if value is None else value
            return f"attribute {name} is {shown}, and has to be {need}"
    return ""


def _meets(value: str | None, need: str) -> bool:
    if need.startswith("!="):
        return value != need[2:].strip()
    for sign, compares in COMPARE.items():
        if need.startswith(sign):
            is_, wants = number(value or ""), number(need[len(sign) :])
            return is_ is not None and wants is not None and compares(is_, wants)
    return value == need


def number(text: str) -> float | None:
    """Return the number that a text is, or None."""
    try:
        found = float(text)
    except ValueError:
        return None
    return found if found == found else None  # but for "nan"


def illness(attributes: Mapping[str, str]) -> str:
    """Say which judgement of health is red, or nothing."""
    return next(
        (
            f"{name} is red"
            for name, value in attributes.items()
            if name.startswith(HEALTH) and value == RED
        ),
        "",
    )


def health(attributes: Mapping[str, str]) -> int:
    """Return what a node's health adds to its score for every group."""
    found = [number(value) for name, value in attributes.items() if name.startswith(HEALTH)]
    return sum(int(max(FORBIDDEN, min(one, MANDATORY))) for one in found if one is not None)


WAITS = "waits: "
"""How it begins what a group waits for, that could start here."""
SLOW = {
    SECOND: "a second",
    10 * SECOND: "10 seconds",
    60 * SECOND: "a minute",
    600 * SECOND: "10 minutes",
    3600 * SECOND: "an hour",
}
"""What takes so long is told, in these steps: others are not told anew all the time."""

_ACTED = {
    "start": "started",
    "promote": "promoted",
    "demote": "demoted",
    "stop": "stopped",
    "probe": "probed",
}


def clears(groups: Groups) -> bool:
    """Tell whether anything that the configuration has no more is still to be stopped here, or to
    be looked for: of a group that goes also what rests."""
    return any(
        (rights.declined and rights.local.is_active)
        or any(
            one.gone or (rights.declined and not one.is_in(Role.STOPPED))
            for one in rights.local.services
        )
        for rights in groups.values()
    )


def stray(local: LocalGroup) -> str:
    """Say what does here what only the active node may do, and is not being taken down: it was
    found as maintenance is to end (rule 22), or does not stop."""
    for one in local.services if not (local.is_active or local.spec.everywhere) else ():
        if one.known and one.role > one.rests_in(hosting=True, everywhere=False) and not one.gone:
            if local.searched and one.sure:
                return f"{STRAY}{one.spec.name} is {one.state}"
            if one.retry_at and not local.held:
                return f"{STRAY}{one.spec.name} does not stop: {one.why}"
    return ""


def is_unsearched(local: LocalGroup) -> bool:
    """Tell whether something may have been started here in maintenance, as far as drivers tell."""
    return (
        local.held
        and not local.spec.everywhere
        and (
            bool(stray(local))
            or any(
                [one.spec.tells and not (local.searched and one.known) for one in local.services]
            )
        )
    )


def note_progress(rights: GroupRights, now: Instant) -> None:
    """Remember since when the present step of a group is under way."""
    local = rights.local
    step = (
        ()
        if local.phase in (Phase.INACTIVE, Phase.ACTIVE)
        else (local.phase, local.addresses, *(one.acting for one in local.services))
    )
    if step != rights.under_way[0]:
        rights.under_way = step, now


def trouble(rights: GroupRights, now: Instant) -> str:
    """Say what is wrong with a group on this node, or nothing."""
    if rights.waits_for or rights.doubted:
        return f"{WAITS}{rights.waits_for or rights.doubted}"
    local, step, since = rights.local, _step(rights.local), rights.under_way[1]
    failed = ""
    for one in local.services if local.is_active else ():
        if one.blocked and (not local.stuck or one.spec.on_failure is OnFailure.FENCE):
            state = "is blocked" if not local.stuck else "asks for its node to be fenced"
            return f"{one.spec.name} {state}: {one.why}"
        if one.why and not one.sure:
            failed = failed or _failed(one, local)
    if local.phase in (Phase.STARTING, Phase.STOPPING):
        failed = local.stuck or local.released_unfit or failed
    slow = [words for age, words in SLOW.items() if step and now - since >= age]
    takes = f"{step}, for more than {slow[-1]}" if slow and not local.stuck else ""
    return "; ".join(filter(None, (failed, takes)))


def _failed(service: LocalService, local: LocalGroup) -> str:
    if not service.gone:
        return f"{service.spec.name} failed: {service.why}"
    new = ", ".join(one.spec.name for one in local.services if one.is_extra and not one.gone)
    waits = f"; {new} waits for that" if new else ""
    return (
        f"{service.spec.name} is in the configuration no more, and does not stop: "
        f"{service.why}{waits}"
    )


def _step(local: LocalGroup) -> str:
    """Say which step of a start or a stop is under way, or nothing."""
    if local.phase not in (Phase.STARTING, Phase.STOPPING):
        return ""
    for one in local.services:
        if one.acting:
            return f"{one.spec.name} is being {_ACTED[one.acting]}"
    if local.phase is Phase.STARTING:  # or it pauses before the next attempt
        claims = local.spec.has_addresses and all(one.is_in(one.top) for one in local.services)
        return "its addresses are being claimed" if claims else ""
    return "its addresses are being withdrawn" if local.addresses != "absent" else ""


def would_wait(spec: GroupSpec, groups: Groups, file: ClusterSpec) -> bool:
    """Tell whether an heir could not start a group: one that must be apart is there, or what runs
    everywhere, and the group must be with, is not. Nobody releases it to such a one (rule 12)."""
    return any(
        name in groups and (groups[name].local.is_active or groups[name].is_up())
        for name in file.foes.get(spec.name, ())
    ) or any(
        one.everywhere and not (one.name in groups and groups[one.name].is_up())
        for one in file.targets(spec)
    )


def failed_lately(rights: GroupRights, now: Instant) -> bool:
    """Tell whether a node is not fit for one reason alone: a service failed beyond its limit; or
    fails so where it has the group."""
    local = rights.local
    if local.is_active and local.released_unfit:
        return True
    if rights.condition_why or rights.gate_why or rights.declined:
        return False
    if local.spec.everywhere:
        return any(one.has_failed or one.blocked for one in local.services)
    return now < rights.unfit_until and not rights.weakness()


def comes(rights: GroupRights) -> bool:
    """Tell whether only a replica that is being started, the first time, makes a node unfit."""
    services = rights.local.services
    other = (
        rights.local.is_active
        or rights.condition_why
        or rights.gate_why
        or any(one.blocked or (one.failed_at and not one.has_worked) for one in services)
    )
    return not other and any(one.spec.promotable and not one.is_ready for one in services)
