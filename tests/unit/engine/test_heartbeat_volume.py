"""Heartbeat traffic and report size with many groups."""

import msgspec
import pytest

from hamgr.model.heartbeat import ATTRIBUTE_BYTES, REASON_MAX, ROOM_MIN, GroupReport
from hamgr.model.reasons import Code, truncate
from hamgr.model.types import MILLISECOND, SECOND
from tests.bench.scale import Counted, with_groups

pytestmark = pytest.mark.quick


GROUPS = 40


def test_groups_starting_in_sequence_do_not_each_trigger_a_heartbeat() -> None:
    """With a thousand groups on a node, each such heartbeat would have dozens of fragments."""
    cluster = Counted(with_groups(3, GROUPS))
    for node in cluster.spec.nodes:
        cluster.boot(node.name)
        cluster.advance(1 * MILLISECOND)
    cluster.advance(SECOND)
    assert all(
        group.local.is_up()
        for engine in cluster.engines.values()
        for group in engine.controller.groups.values()
        if group.local.is_active
    )
    assert sum(cluster.sent.values()) < 3 * GROUPS * 2


def test_largest_group_report_fits_into_the_reserved_space() -> None:
    reason = truncate(Code.ZK_UNSAFE_TIMING(detail="w" * REASON_MAX), REASON_MAX)
    report = GroupReport(
        "g" * 32,
        2**62,
        2**62,
        True,
        True,
        score=-(2**62),
        reason=reason,
        health=-(2**62),
        primary_term=2**62,
        prepared=2**31,
    )
    assert len(msgspec.msgpack.encode(report)) + ATTRIBUTE_BYTES <= ROOM_MIN
