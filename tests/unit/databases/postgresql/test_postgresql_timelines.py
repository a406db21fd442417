"""Tests the interpretation of history files."""

import pytest

from hamgr.databases.postgresql.timelines import Lineage

pytestmark = pytest.mark.quick


def test_promotions_after_the_target_of_a_restore_contribute_no_wal():
    lineage = Lineage.parse(
        5,
        "1\t0/50\tno recovery target specified\n\n"
        "2\t0/60\tno recovery target specified\n\n"
        "3\t0/30\tbefore 2026-03-01 13:30:00+00\n\n"
        "4\t0/38\tno recovery target specified\n",
    )
    assert [lineage.timeline_at(offset) for offset in (0x2F, 0x30, 0x40, 0x58)] == [1, 4, 5, 5]
    assert lineage.last_restore == 4
