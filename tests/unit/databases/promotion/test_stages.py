"""The rules that the transition table of a member encodes."""

import pytest

from hamgr.databases.promotion.stages import GOALS, STAGE_TRANSITIONS, Goal, Stage, StageEvent

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("stage", Stage)
def test_member_can_always_step_down(stage: Stage) -> None:
    row = STAGE_TRANSITIONS[stage]
    assert GOALS[row[StageEvent.STOP]] is Goal.STOPPED
    assert GOALS[row[StageEvent.DEMOTE]] is Goal.REPLICA


def test_member_that_has_stepped_down_needs_a_promotion() -> None:
    stages = {Stage.STOPPED, Stage.REPLICA}
    for _ in Stage:
        rows = [STAGE_TRANSITIONS[stage] for stage in stages - {Stage.PROMOTING}]
        stages.update(*(row.values() for row in rows))
    assert Stage.PROMOTING in stages and Stage.PRIMARY not in stages
