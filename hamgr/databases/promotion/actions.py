"""Translates the engine's service actions into commands to a `Member`, and into results."""

from typing import NamedTuple

from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import Data
from hamgr.databases.promotion.stages import Goal
from hamgr.model.database.state import State
from hamgr.model.database.summary import LOGIN_FAILS
from hamgr.model.effects import RunService
from hamgr.model.types import Instant, ObservedState, ServiceAction


class Result(NamedTuple):
    """The outcome of a service action."""

    ok: bool
    state: ObservedState = ObservedState.UNKNOWN
    reason: str = ""


def begin(member: Member, run: RunService, now: Instant) -> None:
    """Give the member the command that an action implies."""
    match run.action:
        case ServiceAction.DEMOTE if run.suspend:
            member.suspend(now)
        case ServiceAction.START | ServiceAction.DEMOTE:
            member.run_as_replica(clean=run.planned)
        case ServiceAction.STOP:
            member.stop()
        case ServiceAction.PROMOTE:
            member.promote(run.epoch, now)


def poll(member: Member, run: RunService, now: Instant) -> Result | None:
    """Return the result of an action that has begun, or None if it is still in progress.

    A replica counts as started as soon as the member has taken charge of it, because a copy or a
    recovery can take hours. Its negative score keeps it from being promoted meanwhile.
    """
    if not member.local.examined:
        return None
    match run.action:
        case ServiceAction.PROBE:
            return Result(ok=True, state=_found(member))
        case ServiceAction.MONITOR:
            return _monitor(member, run, now)
        case ServiceAction.PROMOTE if member.goal is not Goal.PRIMARY:
            return Result(ok=False, state=_after_refusal(member), reason=member.failure or "")
        case ServiceAction.PROMOTE:
            return Result(ok=True) if member.is_serving else None
        case ServiceAction.STOP:
            return Result(ok=True) if member.is_stopped else None
        case _:
            return Result(ok=True) if member.is_demoted or member.is_suspended else None


def abort(member: Member, run: RunService) -> None:
    """Handle the timeout or cancellation of an action. A promotion must not continue."""
    if run.action is ServiceAction.PROMOTE and member.goal is Goal.PRIMARY:
        member.abort_promotion()


def observed_state(member: Member) -> ObservedState:
    """Return the role in which the server answers. Unlike a probe, this presumes no primary."""
    seen = member.local.seen
    if not member.local.examined:
        return ObservedState.UNKNOWN
    if not seen.ready:
        return ObservedState.FAILED if seen.running else ObservedState.STOPPED
    return ObservedState.STARTED if seen.in_recovery else ObservedState.PROMOTED


def serves_reads(member: Member, now: Instant) -> bool:
    """Return whether a waiting replica is as current as the primary, or its absence, allows.

    In maintenance, a server that was restarted by hand can stream although the member waits.
    """
    local = member.local
    return (
        member.state() is State.WAITING
        and observed_state(member) is ObservedState.STARTED
        and (bool(local.seen.streaming) if member.paused else local.primary(now) is None)
    )


def _after_refusal(member: Member) -> ObservedState:
    """Return STARTED for a working replica, so that the engine does not restart it."""
    is_working = member.is_demoted and member.local.is_recovered
    return ObservedState.STARTED if is_working else ObservedState.UNKNOWN


def _found(member: Member) -> ObservedState:
    seen = member.local.seen
    # A server that has yet to be adopted is nobody's primary. If it counted as promoted, a holder
    # to which the service is added would never promote it.
    awaits_adoption = member.stored.data is Data.NEW and not seen.ready
    if not (member.is_demoted or member.is_suspended or awaits_adoption):
        return ObservedState.PROMOTED
    is_started = seen.running or member.goal is Goal.REPLICA
    return ObservedState.STARTED if is_started else ObservedState.STOPPED


def _monitor(member: Member, run: RunService, now: Instant) -> Result | None:
    """Check the role. A member that has just been created also learns its role this way."""
    seen = member.local.seen
    # The engine would repeat a monitor that times out, because a timeout proves no fault.
    silent_since = member.supervisor.silent_since
    silent = None
    # A monitor directly after a recovery would count the former server's fault again.
    is_same_server = seen.ignores_connections and not member.is_killed
    if is_same_server and silent_since is not None and now - silent_since >= run.timeout // 2:
        silent = Result(ok=False, state=ObservedState.FAILED, reason=LOGIN_FAILS)
    if not run.active:
        if member.goal is Goal.UNKNOWN:
            member.run_as_replica()
        return silent or Result(ok=True, state=ObservedState.STARTED)
    if member.goal is Goal.UNKNOWN and (seen.ready or not seen.running):
        member.resume_as_primary()
    if member.goal not in (Goal.UNKNOWN, Goal.PRIMARY):
        return Result(ok=False, state=ObservedState.FAILED, reason=member.failure or "")
    if member.is_restoring:
        return Result(ok=True, state=ObservedState.PROMOTED)
    if member.is_primary and member.flush.is_stalled:
        return Result(
            ok=True, state=ObservedState.PROMOTED
        )  # Rule R12 decides whether a move can help.
    if seen.ready or member.is_restarting:
        return Result(ok=True, state=ObservedState.PROMOTED)
    return silent
