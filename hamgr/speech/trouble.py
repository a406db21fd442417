"""What a node says of a group that does not go on by itself there, or takes its time."""

from hamgr.core.group import LocalGroup
from hamgr.core.heartbeat import STRAY
from hamgr.core.phase import Phase
from hamgr.core.rights import GroupRights
from hamgr.core.service import LocalService
from hamgr.core.spec import ClusterSpec, GroupSpec
from hamgr.core.types import SECOND, Instant, OnFailure, Role
from hamgr.core.waits import Groups

WAITS = "waits: "
"""How it begins what a group waits for, that could start here."""
SLOW = {SECOND: "a second", 10 * SECOND: "10 seconds", 60 * SECOND: "a minute",
        600 * SECOND: "10 minutes", 3600 * SECOND: "an hour"}
"""What takes so long is told, in these steps: others are not told anew all the time."""

_ACTED = {"start": "started", "promote": "promoted", "demote": "demoted", "stop": "stopped",
          "probe": "probed"}


def clears(groups: Groups) -> bool:
    """Tell whether anything that the configuration has no more is still to be stopped here, or to
    be looked for: of a group that goes also what rests."""
    return any((rights.declined and rights.local.is_active) or any(
        one.gone or (rights.declined and not one.is_in(Role.STOPPED))
        for one in rights.local.services) for rights in groups.values())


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
    return local.held and not local.spec.everywhere and (bool(stray(local)) or any([
        one.spec.tells and not (local.searched and one.known) for one in local.services]))


def note_progress(rights: GroupRights, now: Instant) -> None:
    """Remember since when the present step of a group is under way."""
    local = rights.local
    step = () if local.phase in (Phase.INACTIVE, Phase.ACTIVE) else (
        local.phase, local.addresses, *(one.acting for one in local.services))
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
    return (f"{service.spec.name} is in the configuration no more, and does not stop: "
            f"{service.why}{waits}")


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
    return any(name in groups and (groups[name].local.is_active or groups[name].is_up())
               for name in file.foes.get(spec.name, ())) or any(
        one.everywhere and not (one.name in groups and groups[one.name].is_up())
        for one in file.targets(spec))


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
    other = rights.local.is_active or rights.condition_why or rights.gate_why or any(
        one.blocked or (one.failed_at and not one.has_worked) for one in services)
    return not other and any(one.spec.promotable and not one.is_ready for one in services)
