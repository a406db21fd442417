"""The demo: three failovers in a lab, measured by a client that writes to the VIP."""

import os
import time

from msgspec import Struct

from hamgr.model.types import SECOND, Instant
from tests.lab import netns, responder, vip_history
from tests.lab.lab import Lab, Progress
from tests.lab.outage import ProbeResult
from tests.lab.probe import Probe
from tests.lab.spec import GROUP, VIP, VIP6, LabError, LabSpec
from tests.lab.timeline import Entries, Failover, analyze_failover, format_timeline
from tests.lab.vip_history import AddressWatch

_SERVED_WITHIN_S = 10.0
_AFTERWARDS_S = 0.3
_INTRODUCTION = """
Three nodes share a virtual IP address (VIP) in the group "app". The holder has the VIP, like
Keepalived's MASTER. The successor is the BACKUP that was chosen in advance to take over.
A client writes to the VIP every millisecond."""


class WriteCounts(Struct, frozen=True, kw_only=True):
    """The numbers of writes that the client sent, by outcome."""

    sent: int
    acknowledged: int
    lost: int
    """Writes that were acknowledged but are in no node's ledger."""
    taken_twice: int
    """Writes that are in the ledgers of two nodes."""


class DemoResult(Struct, frozen=True, kw_only=True):
    """The measurements of the demo, as written by --json."""

    schema: int = 1
    ok: bool
    crash: Failover
    switchover: Failover
    without_zookeeper: Failover
    owners_max: int
    """The maximum number of nodes that had the same VIP at the same time."""
    writes: WriteCounts


class _Scenario(Struct, frozen=True):
    """An injected failure or switchover, with the data needed to analyze it."""

    cause: tuple[Instant, str]
    origin: str
    target: str
    recorders: dict[str, Entries]


def run(progress: Progress) -> DemoResult:
    """Start a lab, run the three failovers and remove the lab. Raises LabError."""
    try:
        netns.check_privileges()
    except LabError as error:
        raise LabError(f"{error}; run `python -m tests.lab demo --simulated` instead") from error
    spec = LabSpec(name=f"demo{os.getpid()}")
    with (
        Lab.running(spec, progress=progress) as lab,
        lab.watch() as address_watch,
        lab.probe() as client,
    ):
        client.wait_served(_SERVED_WITHIN_S)
        _show_status(lab, client, progress)
        scenarios = [
            _crash(lab, client, progress),
            _switchover(lab, client, progress),
            _crash_without_zookeeper(lab, client, progress),
        ]
        time.sleep(_AFTERWARDS_S)
        return _summarize(lab, client.finish(), address_watch, scenarios, progress)


def last_line(result: DemoResult | str) -> str:
    """Return the summary line for a result, or for an error message."""
    if isinstance(result, str):
        return f"demo: FAILED  {result}"
    outcome = "ok" if result.ok else "FAILED"
    return (
        f"demo: {outcome}  crash {result.crash.outage_ms:.0f} ms"
        f"  switchover {result.switchover.outage_ms:.0f} ms"
        f"  without ZooKeeper {result.without_zookeeper.outage_ms:.0f} ms"
        f"  nodes with the VIP at once: {result.owners_max}"
    )


def _show_status(lab: Lab, client: Probe, progress: Progress) -> None:
    progress(_INTRODUCTION)
    progress(f"\n$ hamgr status   (on {client.served_by})")
    progress(lab.hamgr(client.served_by, "status", "--wait", "10").stdout.rstrip())


def _crash(lab: Lab, client: Probe, progress: Progress) -> _Scenario:
    progress(f"\nCutting the power of {client.served_by}.")
    scenario = _cut_power(lab, client, progress)
    lab.heal()
    return scenario


def _switchover(lab: Lab, client: Probe, progress: Progress) -> _Scenario:
    origin = client.served_by
    progress(f"\n$ hamgr switchover {GROUP} --yes   (on {origin})")
    at = time.monotonic_ns()
    process = lab.hamgr(origin, "switchover", GROUP, "--yes")
    progress(process.stdout.rstrip())
    if process.returncode:
        raise LabError(f"the switchover failed: {process.stdout}{process.stderr}")
    return _wait_for_takeover(lab, client, origin, (at, "hamgr switchover is run"))


def _crash_without_zookeeper(lab: Lab, client: Probe, progress: Progress) -> _Scenario:
    lab.wait_settled()
    progress("\nKilling all ZooKeeper servers.")
    lab.zookeeper_down()
    lab.wait_status(lambda snapshot: not snapshot["zookeeper"], "still report ZooKeeper as up")
    progress(f"Cutting the power of {client.served_by}.")
    scenario = _cut_power(lab, client, progress)
    progress("\nRestarting ZooKeeper and the crashed node.")
    lab.heal()
    return scenario


def _cut_power(lab: Lab, client: Probe, progress: Progress) -> _Scenario:
    origin = client.served_by
    at = lab.crash(origin)
    scenario = _wait_for_takeover(lab, client, origin, (at, f"{origin} is powered off"))
    progress(f"{scenario.target} has taken over the VIP.")
    return scenario


def _wait_for_takeover(
    lab: Lab, client: Probe, origin: str, cause: tuple[Instant, str]
) -> _Scenario:
    target = client.wait_served(_SERVED_WITHIN_S, other_than=[origin])
    # The outage can begin shortly before the recorded time of its cause.
    return _Scenario(cause, origin, target, lab.recorders(cause[0] - SECOND))


def _summarize(
    lab: Lab,
    result: ProbeResult,
    address_watch: AddressWatch,
    scenarios: list[_Scenario],
    progress: Progress,
) -> DemoResult:
    crash, switchover, without_zookeeper = (
        _analyze(scenario, result, address_watch) for scenario in scenarios
    )
    progress("\nTimes below are relative to the client's last reply from the old holder.")
    for title, failover in (
        ("Crash", crash),
        ("Switchover", switchover),
        ("Crash without ZooKeeper", without_zookeeper),
    ):
        progress(f"\n{title}: outage of {failover.outage_ms:.1f} ms")
        for line in format_timeline(failover):
            progress(line)
    owners = max(vip_history.max_owners(address_watch.tenures(vip)) for vip in (VIP, VIP6))
    writes = _writes(lab, result)
    progress(
        f"\n{writes.sent} writes sent, {writes.acknowledged} acknowledged, "
        f"{writes.lost} lost after acknowledgement, {writes.taken_twice} accepted by two nodes"
    )
    return DemoResult(
        ok=owners == 1 and not writes.lost and not writes.taken_twice,
        crash=crash,
        switchover=switchover,
        without_zookeeper=without_zookeeper,
        owners_max=owners,
        writes=writes,
    )


def _analyze(scenario: _Scenario, result: ProbeResult, address_watch: AddressWatch) -> Failover:
    # The cause is timestamped after it has taken effect. On a slow machine, the failover may
    # already be complete by then.
    gaps = result.gaps(since=scenario.cause[0] - SECOND)
    gap = next(
        (gap for gap in gaps if (gap.before, gap.after) == (scenario.origin, scenario.target)), None
    )
    if gap is None:
        raise LabError(
            f"expected a move from {scenario.origin} to {scenario.target}, but observed {gaps}"
        )
    return analyze_failover(gap, address_watch.tenures(VIP), scenario.recorders, scenario.cause)


def _writes(lab: Lab, result: ProbeResult) -> WriteCounts:
    ledgers = [
        {number for number, _ in responder.entries(node.directory / "ledger")}
        for node in lab.nodes.values()
    ]
    recorded = set().union(*ledgers)
    return WriteCounts(
        sent=result.sent,
        acknowledged=len(result.writes),
        lost=sum(write.number not in recorded for write in result.writes),
        taken_twice=sum(map(len, ledgers)) - len(recorded),
    )
