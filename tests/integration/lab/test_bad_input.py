"""Test conditions that must not interrupt a client.

These are invalid datagrams, a plan in a newer format, an agent start without ZooKeeper, a full
disk, and a wall clock that is set back.
"""

import errno
import glob
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from hamgr.config.keys import read_keys
from hamgr.model.codec import FORMAT, HeartbeatCodec
from hamgr.model.reasons import Code
from tests.integration.lab.harness import (
    Harness,
    assert_uninterrupted,
    other_node,
    run_operation,
    running_lab,
    settled_harness,
)
from tests.integration.lab.services import wait
from tests.integration.lab.wrapped_agents import (
    running_wrapped_lab,
    small_state_dir,
    start_wrapped_agent,
)
from tests.integration.security.intruder import intruding
from tests.lab.config_text import KEY
from tests.lab.lab import Lab
from tests.lab.node import AGENT, Node
from tests.lab.spec import CLIENT, GROUP, address
from tests.support.heartbeats import heartbeat
from tests.support.records import rewrite

pytestmark = pytest.mark.nightly


SEND_SCRIPT = """
import json, socket, sys
count, *datagrams = json.load(open(sys.argv[1]))
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind((sys.argv[2], 0))
for _ in range(count):
    for datagram in datagrams:
        sock.sendto(bytes.fromhex(datagram), (sys.argv[3], 7410))
"""
FAKETIME = "/usr/lib/*/faketime/libfaketime.so.1"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("bad") as lab:
        yield lab


@pytest.fixture
def harness(lab: Lab) -> Iterator[Harness]:
    with settled_harness(lab) as harness:
        yield harness


def current_holder(lab: Lab) -> str:
    return str(cli_status(lab, "n1")["groups"][0]["active"][0])


def cli_status(lab: Lab, node: str) -> dict[str, Any]:
    status: dict[str, Any] = json.loads(lab.hamgr(node, "status", "--json").stdout)
    return status


def node_other_than(lab: Lab, *excluded: str) -> str:
    return next(name for name in lab.nodes if name not in excluded)


def agent_log(lab: Lab, node: str) -> str:
    return lab.nodes[node].log(AGENT).read_text()


def assert_no_suspicion(harness: Harness) -> None:
    assert harness.logged(harness.began, Code.SUSPECTED, Code.LEASE_EXPIRED) == []


def test_invalid_datagrams_are_counted_and_reported(lab: Lab, harness: Harness) -> None:
    """Send garbage, truncated and oversized datagrams, and a wrong cluster, format and key."""
    holder = current_holder(lab)
    peer = other_node(harness, holder)
    keys = read_keys(lab.directory / KEY)
    good = HeartbeatCodec(lab.spec.name, keys).encode(heartbeat(peer), holder)
    bad = {
        "foreign": (b"\0", b"noise" * 50, b"x" * 65_507, good[:20], b"hamg" + bytes(1300)),
        "mac": (
            good[:-1],
            good[:-1] + bytes(1),
            good + b"\0",
            HeartbeatCodec(lab.spec.name, keys).encode(heartbeat(peer), "another"),
        ),
        "cluster": (HeartbeatCodec("foreign", keys).encode(heartbeat(peer), holder),),
        "key": (HeartbeatCodec(lab.spec.name, [bytes(32)]).encode(heartbeat(peer), holder),),
        "format": (good[:4] + b"\x63" + good[5:],),
    }
    count = 300
    datagrams = [datagram.hex() for variants in bad.values() for datagram in variants]
    datagram_file = lab.directory / "order"
    datagram_file.write_text(json.dumps([count, *datagrams]))
    for host in (peer, CLIENT):  # The client's address is not a node address.
        lab.output(
            host,
            [
                "python3",
                "-c",
                SEND_SCRIPT,
                str(datagram_file),
                address(host, 1),
                address(holder, 1),
            ],
        )
    status = cli_status(lab, holder)
    dropped = status["counters"]["dropped_last_minute"]
    # The flood can overflow the socket buffer. Heartbeats then still arrive on ring 2.
    assert {reason for reason in bad if dropped.get(f"{reason}.{peer}", 0) > count / 4} == {*bad}
    assert dropped["source"] > count
    assert "heartbeats_dropped" in {problem["code"] for problem in status["problems"]}
    messages = [*(problem["text"] for problem in status["problems"]), *status["notes"]]
    # One problem lists all reasons that have the same code and subject.
    reasons = {part for text in messages for part in text.split("; ") if "datagram" in part}
    assert len(reasons) >= len(bad) + 1, messages
    assert_no_suspicion(harness)
    assert_uninterrupted(harness, holder)


def test_plan_in_newer_format_is_rejected_and_unknown_fields_are_kept(
    lab: Lab, harness: Harness
) -> None:
    holder = current_holder(lab)
    (key,) = read_keys(lab.directory / KEY)

    def change(**fields: Any) -> dict[str, Any]:
        with intruding(lab) as client:
            return rewrite(client.zk, lab.spec.name, key, "plan", **fields)

    change(mood="good")
    before = change(format=FORMAT + 1)
    for node in lab.nodes:
        wait(lambda node=node: f"the record has format {FORMAT + 1}" in agent_log(lab, node))
    harness.keep_writing(1)
    assert change(format=FORMAT) == {**before, "format": FORMAT + 1}, "the plan was overwritten"
    lab.wait_settled()
    assert_no_suspicion(harness)
    assert_uninterrupted(harness, holder)
    with settled_harness(lab) as later:
        run_operation(later, holder, "switchover", GROUP)
        assert change()["mood"] == "good", "an unknown field was dropped"


def test_agent_starts_without_zookeeper_and_reports_it(lab: Lab, harness: Harness) -> None:
    holder = current_holder(lab)
    node = other_node(harness, holder)
    lab.stop_agent(node)
    lab.zookeeper_down()
    try:
        lab.start_agent(node)
        wait(
            lambda: (
                cli_status(lab, node)["source"] == "agent"
                and any(
                    problem["code"] == "zookeeper_unavailable"
                    for problem in cli_status(lab, node)["problems"]
                )
            )
        )
        harness.keep_writing(2)
    finally:
        lab.zookeeper_up()
    lab.wait_settled()
    wait(lambda: cli_status(lab, node)["health"] == "healthy")
    assert_uninterrupted(harness, holder)


def test_full_state_disk_is_logged_and_moves_nothing() -> None:
    with running_wrapped_lab("full", small_state_dir) as lab, settled_harness(lab) as harness:
        holder = current_holder(lab)
        pid = lab.nodes[holder].agent_pid()
        disk = Path(f"/proc/{pid}/root{lab.nodes[holder].state_dir}")
        with suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(4096))
        assert os.statvfs(disk).f_bfree == 0
        # The first write to fail may be that of the flight recorder or of a new plan revision.
        wait(lambda: os.strerror(errno.ENOSPC) in agent_log(lab, holder))
        harness.keep_writing(3)
        assert_no_suspicion(harness)
        wait(lambda: cli_status(lab, holder)["health"] == "degraded")
        assert_uninterrupted(harness, holder)
        with settled_harness(lab) as later:
            target = run_operation(later, holder, "switchover", GROUP)
            assert target["state"] == "done", "a switchover must not need disk space"
            later.finish()


def fake_wall_clock(node: Node) -> Sequence[str]:
    """Return a wrapper that fakes the agent's wall clock from a file, but not CLOCK_MONOTONIC.

    libfaketime 0.9.10 breaks clock_nanosleep(2) with an absolute time, which `time.sleep` uses, so
    the wrapper replaces `time.sleep`.
    """
    (library,) = glob.glob(FAKETIME)
    clock, patch = node.directory / "clock", node.directory / "patch"
    clock.write_text("+0")
    patch.mkdir()
    (patch / "sitecustomize.py").write_text(
        "import select, time\ntime.sleep = lambda seconds: select.select((), (), (), seconds)\n"
    )
    path = f"{patch}:{os.environ.get('PYTHONPATH', '')}"
    return (
        "env",
        f"LD_PRELOAD={library}",
        f"FAKETIME_TIMESTAMP_FILE={clock}",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_CACHE_DURATION=1",
        f"PYTHONPATH={path}",
    )


def test_wall_clock_jump_is_logged_and_moves_nothing(lab: Lab) -> None:
    node = lab.nodes[node_other_than(lab, current_holder(lab))]
    lab.stop_agent(node.name)
    start_wrapped_agent(node, fake_wall_clock)
    try:
        with settled_harness(lab) as before:
            run_operation(before, node.name, "switchover", GROUP, "--to", node.name)
            before.finish()
        with settled_harness(lab) as harness:
            (node.directory / "clock").write_text("-3600")
            wait(lambda: "the wall clock jumped back by 3" in agent_log(lab, node.name))
            harness.keep_writing(3)
            assert_no_suspicion(harness)
            assert current_holder(lab) == node.name
            assert_uninterrupted(harness, node.name)
        lines = lab.hamgr(
            node.name, "history", "--local", "--json", "--state-dir", str(node.state_dir)
        ).stdout.splitlines()
        at = [json.loads(line)["monotonic_ns"] for line in lines]
        assert at == sorted(at), "the history must be ordered by the monotonic clock"
        with settled_harness(lab) as after:
            run_operation(after, node.name, "switchover", GROUP)
            after.finish()
    finally:
        lab.stop_agent(node.name)
        lab.start_agent(node.name)
