"""Which backups expire, and which changes of their content count as a loss."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.agent.jobs.supervisor import VALUE_BYTES_MAX
from hamgr.databases.backup import job
from hamgr.model import retention
from hamgr.model.retention import DAY_S, FILE_UNIT, ContentCount, Shrinkage
from hamgr.options.backup import BackupSettings
from hamgr.options.schedule import Schedule

pytestmark = pytest.mark.quick


def expired(days, today):
    times = [day * DAY_S for day in days]
    start = retention.retention_start(times, today * DAY_S, 14)
    return days[: retention.expired_count(times, start, today * DAY_S)]


@pytest.mark.parametrize(
    ("days", "today", "removed"),
    [
        pytest.param([*range(18)], 17, [0, 1], id="ordinary"),
        pytest.param([*range(15), 30], 30, [], id="pause, or clock ahead"),
        pytest.param([*range(15), *range(100, 120), 15], 15, [], id="clock was ahead"),
        pytest.param([*range(15), -100], -100, [], id="clock is behind"),
        pytest.param([*range(15), -100, -99, 15], 15, [], id="clock was behind"),
        pytest.param([0, 999, *range(1, 18)], 17, [0, 999, 1], id="future backup expires in turn"),
    ],
)
def test_only_days_with_backups_count(days, today, removed):
    assert expired(days, today) == removed


@given(st.lists(st.integers(-40, 60), min_size=1, max_size=5))
def test_each_wrong_time_costs_at_most_one_day(wrong):
    assert {*expired([*range(16), *wrong], wrong[-1])} <= {*range(len(wrong))}


def test_weekly_backup_counts_for_a_week():
    table = BackupSettings(repository="/r", schedule=Schedule("0 2 * * 0"))
    times = range(0, 71 * DAY_S, 7 * DAY_S)
    assert job.retention_start(table, times, 70 * DAY_S) == 56 * DAY_S


def count(number, **fields):
    return ContentCount(counts={"uploads": number, "other": 10**6}, **fields)


def restored(number):
    return count(number, restores=("first",))


@pytest.mark.parametrize(
    ("history", "is_lost"),
    [
        pytest.param([count(5226), count(226)], True, id="most"),
        pytest.param([count(100), ContentCount(counts={})], True, id="dropped"),
        pytest.param([count(100), count(70), count(45)], True, id="in steps"),
        pytest.param([count(100), count(45), count(60)], True, id="new data hides nothing"),
        pytest.param([count(100), count(0), count(98)], False, id="put back"),
        pytest.param([count(100), count(60)], False, id="ordinary"),
        pytest.param([count(15), count(1)], False, id="small"),
        pytest.param([count(100), count(0, is_accepted=True), count(0)], False, id="accepted"),
        pytest.param([count(100, is_accepted=True), count(0)], True, id="after acceptance"),
        pytest.param([count(100), restored(5), count(5)], False, id="restore of less data"),
        pytest.param([count(100), count(5), restored(70)], False, id="restore undoes it"),
        pytest.param([count(100), count(5), restored(5)], True, id="restore leaves it"),
        pytest.param([restored(100), restored(5)], True, id="after a restore"),
    ],
)
def test_shrinkage(history, is_lost):
    assert bool(retention.find_shrinkage(history, FILE_UNIT)) == is_lost


def test_any_name_fits_into_the_value_of_a_job():
    line = Shrinkage("ä\n" * 200, 10**12, 10**11, FILE_UNIT).job_value
    assert line.isprintable() and len(json.dumps(line)) < VALUE_BYTES_MAX - 100
