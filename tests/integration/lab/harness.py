"""Start a lab for a test, and observe it with a writing client and a watcher of its VIPs."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from hamgr.model.reasons import Code
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, NEVER, Instant
from tests.integration.lab.leftovers import leftovers
from tests.lab import vip_history
from tests.lab.lab import Lab
from tests.lab.outage import ProbeResult
from tests.lab.probe import Probe
from tests.lab.spec import GROUP, LabSpec
from tests.lab.timeline import AgentLog, agent_logs
from tests.lab.vip_history import AddressWatch, Tenure

WAIT_S = 30.0
TIMING = timing_for_interval(500 * MILLISECOND)
"""The preset for virtual machines. With a shorter lease, a pause of the host causes a failover."""
RELEASED = "{} released"
EVICTED = "the holder {} was evicted"
"""How the logged cause of a takeover begins. The placeholder is the previous holder."""


@contextmanager
def running_lab(purpose: str, **options: Any) -> Iterator[Lab]:
    """Run a lab with a unique name, and assert afterwards that it left nothing on the machine.

    The keyword arguments are fields of `LabSpec`.
    """
    spec = LabSpec(name=f"t{purpose}{os.getpid()}", **options)
    try:
        with Lab.running(spec) as lab:
            try:
                yield lab
            except Exception as error:
                for node in lab.nodes.values():
                    error.add_note(node.tail("agent"))
                raise
    finally:
        remaining = leftovers(spec.name)
        assert not remaining, f"the lab was not removed completely: {remaining}"


class Harness(NamedTuple):
    """A settled cluster, a client that writes continuously, and a watcher of the VIPs."""

    lab: Lab
    client: Probe
    watcher: AddressWatch
    began: Instant
    """The time at which the cluster had settled."""
    group: str = GROUP
    """The group whose VIP the client writes to."""

    @property
    def plan(self) -> dict[str, Any]:
        snapshots = (node.status() for node in self.lab.nodes.values())
        plans = [status["snapshot"]["plan"] for status in snapshots if status is not None]
        newest: dict[str, Any] = max(plans, key=lambda plan: plan["revision"])
        group: dict[str, Any] = newest["groups"][self.group]
        return group

    @property
    def max_jitter_ms(self) -> float:
        """The longest pause that a busy machine may cause. A lease lasts nearly twice as long."""
        return 1.5 * self.lab.spec.interval / MILLISECOND

    @property
    def max_failover_ms(self) -> float:
        """A limit that a failover exceeds if it waits for a ZooKeeper lease or session.

        The simulator checks the exact durations, in virtual time.
        """
        return timing_for_interval(self.lab.spec.interval).failure_timeout / MILLISECOND + 1650

    def wait_moved_from(self, excluded: str) -> str:
        """Wait until another node serves the client and alone has all VIPs. Return that node."""
        target = self.client.wait_served(WAIT_S, other_than=[excluded])
        for vip in self.lab.spec.vips_of(self.group):
            self.watcher.wait_owners(vip, [target], WAIT_S)
        return target

    def logged(self, since: Instant, *codes: Code) -> list[AgentLog]:
        """Return the log entries with these codes after `since`, from all running agents."""
        return [entry for entry in agent_logs(self.lab.recorders(since)) if entry.reason in codes]

    def tenures(self, node: str = "") -> list[Tenure]:
        """Return the periods in which the group's VIPs were on `node`, or on any node."""
        vips = self.lab.spec.vips_of(self.group)
        return [
            tenure
            for vip in vips
            for tenure in self.watcher.tenures(vip)
            if node in ("", tenure.node)
        ]

    def shared(self) -> int:
        """Return the longest total time that a VIP was on two nodes, in nanoseconds."""
        now = time.monotonic_ns()
        return max(
            vip_history.overlap_duration(self.watcher.tenures(vip), now)
            for vip in self.lab.spec.vips
        )

    def keep_writing(self, seconds: float) -> None:
        """Let the client write for this long, to give an unwanted event time to happen."""
        for _ in self.client.follow(seconds):
            pass

    def finish(self) -> ProbeResult:
        """Stop the client and return the record of its writes."""
        return self.client.finish()


@contextmanager
def settled_harness(lab: Lab) -> Iterator[Harness]:
    """Wait until the cluster has settled, then yield a harness whose client is being served."""
    lab.wait_settled()
    began = time.monotonic_ns()
    with lab.watch() as watcher, lab.probe() as client:
        client.wait_served(WAIT_S)
        yield Harness(lab, client, watcher, began)


@contextmanager
def healing_harness(lab: Lab) -> Iterator[Harness]:
    """Like `settled_harness`, but heal all faults afterwards so that the lab can be reused."""
    try:
        with settled_harness(lab) as harness:
            yield harness
    finally:
        lab.heal()


def run_operation(harness: Harness, node: str, *args: str) -> dict[str, Any]:
    """Run an operator command on a node, assert that it succeeds, and return its JSON output."""
    result = harness.lab.hamgr(node, *args, "--yes", "--json")
    answer: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == 0 and answer["state"] == "done", result.stdout + result.stderr
    return answer


def other_node(harness: Harness, *excluded: str) -> str:
    return next(name for name in harness.lab.nodes if name not in excluded)


def assert_took_over(
    harness: Harness, target: str, holder: str, since: Instant, reason: str
) -> None:
    """Assert that `target` started the group exactly once, for the reason RELEASED or EVICTED."""
    (start,) = [
        entry
        for entry in harness.logged(since, Code.STARTING)
        if (entry.node, entry.group) == (target, harness.group)
    ]
    assert start.facts["cause"].startswith(reason.format(holder))
    if reason == RELEASED:
        suspecting_nodes = [
            entry.node
            for entry in harness.logged(since, Code.SUSPECTED)
            if entry.facts["peer"] == holder and entry.at < start.at
        ]
        assert suspecting_nodes == [], "the takeover followed a suspicion instead of a release"


def assert_uninterrupted(harness: Harness, holder: str, since: Instant = 0) -> None:
    """Stop the client, and assert that the holder kept its VIPs and served without an outage."""
    assert [(tenure.node, tenure.end) for tenure in harness.tenures()] == [(holder, NEVER)] * 2
    record = harness.finish()
    assert record.nodes == [holder]
    assert record.outage(since).ms < harness.max_jitter_ms


def original_config(lab: Lab) -> str:
    """Return the lab's configuration as of the first call. The agents update the file itself."""
    copy = lab.directory / "original.toml"
    if not copy.exists():
        copy.write_text(lab.nodes["n1"].configuration.read_text())
    return copy.read_text()
