"""The deadlines of actions (rule 27). The scripts deadline-*.txt show their effect on groups."""

import pytest

from hamgr.engine.deadlines import ADDRESS_TIMEOUT, GRACE, ActionDeadlines
from hamgr.model import effects as fx
from hamgr.model import events as ev
from hamgr.model.types import MILLISECOND, SECOND, DeviceAction, ServiceAction

pytestmark = pytest.mark.quick


LIMIT = SECOND + GRACE
PROGRESS = ev.ServiceProgressed(group="g", service="s")


def service(run: int, action: ServiceAction) -> fx.RunService:
    return fx.RunService(run=run, group="g", service="s", action=action, epoch=1, timeout=SECOND)


def answer(run: int) -> ev.ServiceAnswered:
    return ev.ServiceAnswered(run=run, group="g", service="s", action=ServiceAction.START, ok=True)


def power_off(run: int) -> fx.RunDevice:
    return fx.RunDevice(run=run, device="d", node="n1", action=DeviceAction.OFF, timeout=SECOND)


def with_overdue(action: ServiceAction) -> ActionDeadlines:
    deadlines, effects = ActionDeadlines(), list[fx.Effect]()
    deadlines.track([service(1, action)], 0)
    assert deadlines.take_overdue(LIMIT - 1, effects) == []
    (overdue,) = deadlines.take_overdue(LIMIT, effects)
    assert not overdue.failure.ok and effects == [fx.CancelService(run=1)]
    return deadlines


def test_stop_is_held_until_an_overdue_start_has_ended() -> None:
    deadlines, stop = with_overdue(ServiceAction.START), service(2, ServiceAction.STOP)
    assert deadlines.track([stop], LIMIT) == []
    deadlines.note_result(answer(1))
    assert deadlines.track([], LIMIT + SECOND) == [stop]


def test_overdue_monitor_holds_nothing() -> None:
    stop = service(2, ServiceAction.STOP)
    assert with_overdue(ServiceAction.MONITOR).track([stop], LIMIT) == [stop]


def test_cancelled_held_action_fails_and_never_runs() -> None:
    deadlines = with_overdue(ServiceAction.START)
    deadlines.track([service(2, ServiceAction.PROMOTE)], LIMIT)
    deadlines.note_result(answer(1))
    assert deadlines.track([fx.CancelService(run=2)], LIMIT) == []
    (overdue,) = deadlines.take_overdue(LIMIT + MILLISECOND, [])
    assert not overdue.failure.ok
    assert deadlines.track([], LIMIT + SECOND) == []


def test_answered_action_is_never_overdue() -> None:
    deadlines = ActionDeadlines()
    deadlines.track([service(1, ServiceAction.START)], 0)
    deadlines.note_result(answer(1))
    assert deadlines.take_overdue(10 * LIMIT, []) == []


def test_fence_actions_of_one_device_fail_one_after_the_other() -> None:
    deadlines = ActionDeadlines()
    deadlines.track([power_off(1), power_off(2)], 0)
    for run in (1, 2):
        (overdue,) = deadlines.take_overdue(run * LIMIT, [])
        assert overdue.action == power_off(run) and not overdue.failure.ok


def test_result_of_an_addition_does_not_answer_the_following_removal() -> None:
    deadlines = ActionDeadlines()
    deadlines.track(
        [fx.AddAddresses(group="g", epoch=1), fx.RemoveAddresses(group="g", epoch=1)], 0
    )
    deadlines.note_result(ev.AddressesAdded(group="g", epoch=1, ok=True))
    (overdue,) = deadlines.take_overdue(ADDRESS_TIMEOUT, [])
    assert isinstance(overdue.failure, ev.AddressesRemoved) and not overdue.failure.ok


def test_delay_of_the_event_loop_does_not_count() -> None:
    deadlines = ActionDeadlines()
    deadlines.track([service(1, ServiceAction.STOP)], 0)
    deadlines.extend(LIMIT)
    assert deadlines.take_overdue(LIMIT, []) == []


@pytest.mark.parametrize("action", ServiceAction)
def test_progress_prolongs_only_starts_and_promotions(action: ServiceAction) -> None:
    deadlines = ActionDeadlines()
    deadlines.track([service(1, action)], 0)
    deadlines.note_progress(PROGRESS, SECOND)
    due = LIMIT + SECOND * (action in (ServiceAction.START, ServiceAction.PROMOTE))
    assert deadlines.take_overdue(due - 1, []) == []
    assert deadlines.wake == due and deadlines.take_overdue(due, [])


@pytest.mark.parametrize("action", ServiceAction)
def test_progress_of_a_stop_prolongs_nothing_else(action: ServiceAction) -> None:
    deadlines = ActionDeadlines()
    deadlines.track([service(1, action)], 0)
    deadlines.note_progress(ev.ServiceProgressed(group="g", service="s", is_stop=True), SECOND)
    assert bool(deadlines.take_overdue(LIMIT, [])) is (action is not ServiceAction.STOP)


@pytest.mark.parametrize(("group", "name"), [("g", "other"), ("other", "s")])
def test_progress_of_another_service_does_not_count(group: str, name: str) -> None:
    deadlines = ActionDeadlines()
    deadlines.track([service(1, ServiceAction.START)], 0)
    deadlines.note_progress(ev.ServiceProgressed(group=group, service=name), SECOND)
    assert deadlines.take_overdue(LIMIT, [])


def test_progress_does_not_prolong_a_cancelled_action() -> None:
    deadlines, cancel = ActionDeadlines(), fx.CancelService(run=1)
    assert cancel in deadlines.track([service(1, ServiceAction.PROMOTE), cancel], 0)
    deadlines.extend(MILLISECOND)
    deadlines.note_progress(PROGRESS, SECOND)
    assert deadlines.take_overdue(LIMIT + MILLISECOND, [])


def test_progress_of_an_overdue_action_does_not_prolong_a_held_one() -> None:
    deadlines = with_overdue(ServiceAction.START)
    deadlines.track([service(2, ServiceAction.PROMOTE)], LIMIT)
    deadlines.note_progress(PROGRESS, LIMIT + SECOND)
    assert deadlines.take_overdue(2 * LIMIT, [])
