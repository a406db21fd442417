"""Rates a member as the next primary (rule R9).

No guarantee depends on a score, because `election` checks every promotion again. A wrong score can
only delay or block a failover. This module reads a `Member`, and never changes it.
"""

from typing import NamedTuple

from hamgr.databases.promotion import election
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import CommitMode, PromotionReport
from hamgr.model.database.state import State
from hamgr.model.types import Instant

FULL_SCORE = 100


class Score(NamedTuple):
    """A promotion score. If it is negative, `reason` says why."""

    value: int
    reason: str | None = None


def score(member: Member, now: Instant) -> Score:
    """Return how suitable the member is as primary."""
    if member.awaits_restore(now) and not member.disk_error:
        return Score(FULL_SCORE)
    return _score_of_present_data(member, now)


def _score_of_present_data(member: Member, now: Instant) -> Score:
    local = member.local
    state = member.state()
    if fault := member.disk_error or local.seen.problem:
        return Score(-1, fault)
    if member.flush.should_move or (member.flush.is_stalled and state is not State.PRIMARY):
        return Score(-1, member.flush.problem)
    if member.is_killed:
        return Score(-1, "the killed server has not exited yet")
    if state is State.PRIMARY:
        return Score(FULL_SCORE)
    forced = member.is_forced(now)
    if local.node in local.policy.never_promote and not forced:
        return Score(-1, "listed in never_promote")
    is_empty = local.examined and not local.seen.system and not local.system(now)
    if member.is_completing_promotion:
        return Score(FULL_SCORE)
    if not (is_empty or local.is_recovered) or not member.is_demoted:
        return Score(-1, member.problem(now) or f"the database is {state}")
    if not forced and (problem := member.follower.data_problem(now)):
        return Score(-1, problem)
    own = local.report(state)
    peers = [p for p in local.peers(now) if not election.is_superseded(p, own.promised)]
    if not forced and (quicker := election.quicker_member(local.policy, own, peers)):
        return Score(-1, f"the replay lags, so {quicker} can take over sooner")
    if primary := next((peer for peer in peers if peer.state is State.PRIMARY), None):
        return _score_as_successor(member, own, primary, now)
    evaluation = election.evaluate(
        local.policy, own, peers, final=False, forced=forced, unusable=member.unusable
    )
    if not forced and (awaited := election.awaited_members(own, peers)):
        return Score(-1, f"waiting for {' or '.join(awaited)} to recover, to compare the data")
    value = FULL_SCORE if local.final else max(1, FULL_SCORE - local.replay.penalty)
    return Score(-1, evaluation.obstacle) if evaluation.obstacle else Score(value)


def _score_as_successor(
    member: Member, own: PromotionReport, primary: PromotionReport, now: Instant
) -> Score:
    policy = member.local.policy
    lag = max(0, primary.offset - own.offset)
    if problem := member.follower.loss_problem(now):
        return Score(-1, problem)
    if own.position is None or primary.sync_set is None:
        return Score(-1, f"the database is {own.state}")
    if policy.mode is not CommitMode.ASYNCHRONOUS:
        if own.node not in primary.sync_set.members:
            return Score(-1, "not in the sync set")
    elif lag > policy.maximum_lag:
        return Score(-1, "the lag exceeds maximum_lag")
    return Score(max(1, FULL_SCORE - member.local.replay.penalty))
