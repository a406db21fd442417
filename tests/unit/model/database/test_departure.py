"""The members without which a database cannot commit, or has no current copy."""

from typing import Any

import pytest

from hamgr.model.database.departure import copy_risk, standby_risk
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary

pytestmark = pytest.mark.quick


STATES = {"P": State.PRIMARY, "S": State.STREAMING, "s": State.STREAMING, "C": State.COPYING}


def summary(states: str, **fields: Any) -> Summary:
    """Describe the members a, b and c. "s" streams outside the sync set, and "-" is down."""
    members = tuple(
        MemberSummary(node=n, state=STATES.get(s), in_sync_set=s != "s", is_candidate=s != "s")
        for n, s in zip("abc", states, strict=False)
    )
    return Summary(members=members, **fields)


@pytest.mark.parametrize(
    ("database", "standby", "refused"),
    [
        (summary("PSS", is_strict=True), "", ""),
        (summary("PSS", is_strict=True), "c", "b"),
        (summary("PS-", is_strict=True), "", "b"),
        (summary("PSs", is_strict=True), "", "b"),
        (summary("PS-"), "", ""),
        (summary("PSS", self_electing=True), "", ""),
        (summary("PSC", self_electing=True), "", "ab"),
        (summary("PS", self_electing=True, arbitrator="c", has_arbitrator=True), "", ""),
        (summary("P-", self_electing=True, arbitrator="c", has_arbitrator=True), "", "a"),
        (summary("PS", self_electing=True, arbitrator="c"), "", "ab"),
    ],
)
def test_standby_must_not_stop_the_commits(database: Summary, standby: str, refused: str) -> None:
    assert "".join(n for n in "abc" if standby_risk("db", database, n, [*standby])) == refused


@pytest.mark.parametrize(("states", "needed"), [("PS-", ""), ("PsC", "a"), ("-CC", "abc")])
def test_another_member_must_be_known_to_be_current(states: str, needed: str) -> None:
    assert "".join(n for n in "abc" if copy_risk("db", summary(states), [n])) == needed
