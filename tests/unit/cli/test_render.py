"""The text of `hamgr status`, and table layout."""

import re

import pytest
from msgspec.structs import replace

from hamgr.cli import layout, render
from hamgr.model.records import Request
from hamgr.model.types import Maintenance, RequestKind
from hamgr.status.formatting import format_duration
from hamgr.status.model import ClusterStatus
from tests.unit.status import cluster
from tests.unit.status.cluster import NO_REPLIES, from_agent, member, on_holder, plan, snapshot

pytestmark = pytest.mark.quick


HEALTHY = """\
cluster crm   leader n1 (term 3)   zookeeper connected   voters 3/3 reachable   failure tolerance 1
source: agent on n2 (pid 812, SCHED_RR 40, memory locked, max delay 6 ms)

NODE  STATE   LAST SEEN  GEN  KEY       ACTIVE FOR  NOTE
n1    online  31 ms      1    5f0c1a2b  crm         leader
n2    online  -          1    5f0c1a2b  -           this node
n3    online  31 ms      1    5f0c1a2b  -           witness

GROUP  HOLDER  ACTIVE  SUCCESSOR  EPOCH  ADDRESS           KERNEL     ARP/ND  GUARDED BY
crm    n1      n1      n2         7      10.0.0.100/24     not on n2  n1      deadman
                                         2001:db8::100/64  not on n2  n1

crm: n2 is the successor
"""
DEGRADED = """\
cluster crm   leader n2 (term 4)   zookeeper connected   voters 2/3 reachable   failure tolerance 0
source: agent on n2 (pid 812, SCHED_RR 40, memory locked, max delay 6 ms)

NODE  STATE   LAST SEEN  GEN  KEY       ACTIVE FOR  NOTE
n1    down    42.0 s     1    5f0c1a2b  -           suspected by n2, n3
n2    online  -          1    5f0c1a2b  crm         leader, this node
n3    online  31 ms      1    5f0c1a2b  -           witness

GROUP  HOLDER  ACTIVE  SUCCESSOR  EPOCH  ADDRESS           KERNEL  ARP/ND       GUARDED BY
crm    n2      n2      -          8      10.0.0.100/24     on n2   no conflict  \
deadline, deadman, lifetime
                                         2001:db8::100/64  on n2   no conflict

crm (active here for 41.0 s): n1 was evicted
"""
FROM_ZOOKEEPER = """\
pending requests: switchover crm

cluster crm   leader n1 (term 3)   zookeeper connected
source: ZooKeeper, because the agent is not running

NODE  STATE        LAST SEEN  GEN  KEY  ACTIVE FOR  NOTE
n1    online       -          1    -    crm         leader, ZooKeeper session
n2    unreachable  -          1    -    -           no ZooKeeper session
n3    never seen   -          -    -    -           witness, no ZooKeeper session

GROUP  HOLDER  ACTIVE  SUCCESSOR  EPOCH  ADDRESS        KERNEL  ARP/ND  GUARDED BY
crm    n1      n1      n2         7      10.0.0.100/24  ?       -       -

crm: n2 is the successor
"""
NO_SOURCE = """\
cluster crm
source: neither the agent nor ZooKeeper is available
"""
RECORDS = cluster.records(
    members={"n1": member(), "n2": member()},
    sessions={"n1": ()},
    requests=(
        Request(id="1", kind=RequestKind.SWITCHOVER, group="crm"),
        Request(id="2", kind=RequestKind.STANDBY, node="n3", state="done"),
    ),
)


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (from_agent(cluster.status()), HEALTHY),
        (from_agent(on_holder(), NO_REPLIES), DEGRADED),
        (cluster.without_agent(records=RECORDS), FROM_ZOOKEEPER),
        (cluster.without_agent(records=None), NO_SOURCE),
    ],
    ids=["healthy", "degraded", "from-zookeeper", "no-source"],
)
def test_status_text(status: ClusterStatus, text: str) -> None:
    headline, _, details = render.text(status, verbose=True).partition("\n\n")
    assert details.startswith(text) and headline.startswith(f"{status.health}: ")
    assert all(each.text in headline and each.remedy in headline for each in status.problems)


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"maintenance": Maintenance.ON}, "crm (maintenance on): planned"),
        ({"maintenance": Maintenance.ENTERING}, "crm (maintenance entering): planned"),
        ({"handover": True}, "crm (handover in progress): planned"),
    ],
)
def test_group_summary_shows_the_mode(changes: dict[str, object], line: str) -> None:
    view = snapshot(plan=plan(reason="planned", **changes))
    assert line in render.text(from_agent(cluster.status(view)), verbose=True).splitlines()


def test_holder_shows_how_long_it_has_been_active_unless_in_maintenance() -> None:
    assert "crm (active here for 41.0 s)" in render.text(from_agent(on_holder()), verbose=True)
    assert "assumed active here" in render.text(from_agent(on_holder(Maintenance.ON)), verbose=True)


def test_two_voters_tolerate_a_failure_only_through_zookeeper() -> None:
    status = from_agent(cluster.status(snapshot(voters=("n1", "n2"))))
    assert "failure tolerance 1 through ZooKeeper" in render.text(status, verbose=True)
    assert "failure tolerance 0" in render.text(
        replace(status, zookeeper_connected=False), verbose=True
    )


def test_narrow_terminal_wraps_between_header_items_and_in_the_last_column() -> None:
    text = render.text(from_agent(on_holder(), NO_REPLIES), 92, verbose=True)
    assert max(map(len, text.splitlines())) <= 92
    assert "reachable\n  failure tolerance 0\n" in text
    assert re.search(r"  deadline,\n {60,}deadman,\n {60,}lifetime\n", text)


@pytest.mark.parametrize("width", [None, 40])
def test_table_never_truncates_and_ignores_markup(width: int | None) -> None:
    row = ("x" * 300, "[bold]y[/bold] :smile: " + "z " * 100 + "end")
    assert layout.styled_table(("A", "B"), [row], width).plain.splitlines()[1] == "  ".join(row)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "-"),
        (0.0314, "31 ms"),
        (4.21, "4.2 s"),
        (725, "12m05s"),
        (11220, "3h07m"),
        (187300, "2d04h"),
    ],
)
def test_format_duration(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text
