"""The choice of a survivor's first timeline, with the real code and its mutants."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from hamgr.databases.postgresql import timeline_gap
from hamgr.databases.runtime.system import ServerError
from tests.support.mutation import mutated

pytestmark = pytest.mark.quick

KNOWN = 3


def first_timeline(module, archived, read_stanza=None):
    """Return the number with which a survivor is promoted."""
    files = MagicMock()
    files.service.policy.members = ("n1",)
    files.settings.backup.site = 1
    files.layout.sibling().exists.return_value = False
    listing = "".join(f"{each:08X}.history\n{each:08X}00000000\n" for each in archived)
    files.repository().read_stanza = read_stanza or AsyncMock()
    files.repository().list_archive = AsyncMock(return_value=listing)

    async def observe():
        gap = module.TimelineGap(files)
        while (skipped := gap.timelines_to_skip(KNOWN)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0)
        return KNOWN + skipped + 1

    return asyncio.run(observe())


@pytest.mark.parametrize(
    "old, new",
    [
        ("", ""),
        ("newest - known + SKIPPED", "SKIPPED"),
        ("newest - known + SKIPPED", "newest - known"),
        ("return None", "return SKIPPED"),
    ],
)
def test_survivor_leaves_room_above_all_archived_timelines(old, new):
    module = mutated(timeline_gap, old, new)
    earlier_survivor = first_timeline(module, [])
    archives = ([2], [KNOWN], range(2, 300), [2, earlier_survivor])
    has_room = all(first_timeline(module, each) > max(each) + 50 for each in archives)
    assert has_room == (not old)


def test_stray_name_in_the_repository_does_not_fill_the_disk():
    assert first_timeline(timeline_gap, [7, 0xFFFFFF00]) == first_timeline(timeline_gap, [7])


def test_hung_repository_does_not_prevent_the_promotion(monkeypatch):
    monkeypatch.setattr(timeline_gap, "_ANSWER_WAIT_S", 0.01)
    assert first_timeline(timeline_gap, [], asyncio.Event().wait) > KNOWN + 50


@pytest.mark.parametrize("is_reachable", [False, True])
def test_reuse_is_found_if_the_repository_has_not_shown_the_first_survivor(is_reachable):
    read_stanza = AsyncMock(side_effect=None if is_reachable else ServerError("no route"))
    first = first_timeline(timeline_gap, [KNOWN])
    second = first_timeline(timeline_gap, [KNOWN], read_stanza)
    assert timeline_gap.is_contested(second, [KNOWN, first])
    assert timeline_gap.is_contested(second, [KNOWN, first + 100])
    assert not timeline_gap.is_contested(second, [KNOWN, first - 1, 0xFFFFFF00])
