"""Count needless failovers during ten minutes of each load in tests.bench.loads.

A hamgr cluster and a Keepalived cluster run at the same time in two labs, so that both are under
the same load. Each has three nodes, one network, an interval of 100 ms and real-time priority. No
node fails, so every failover is needless. The kernels report where the VIPs are, and a client of
each cluster sends a request every millisecond. Downtime excludes CPU stalls (tests.bench.stalls).
In `tuned_loss`, hamgr's interval is 50 ms, and Keepalived has the tuned priorities.

A run is too long to repeat for a diagnosis, so it leaves its evidence in build/load/NAME-TIME:
`events.txt` lists the VIP changes, outages and CPU stalls in CLOCK_MONOTONIC seconds, and `end`
has the logs and flight recorders. Because the recorders are of limited size, they are also copied
shortly after each of hamgr's first failovers.
"""

import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from os import devnull, sysconf
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model.types import MILLISECOND, NEVER, SECOND, Instant
from tests.bench import keepalived, loads
from tests.bench.cpu_load import CpuTimes
from tests.bench.loads import MACHINE, MIB, Clusters, Load, Step
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.memory_group import memory_group
from tests.bench.metrics import Figure, ReplyGap, down_ms, reply_gaps, two_owners_ms
from tests.bench.settings import (
    DEFAULT,
    HAMGR,
    HAMGR_HALF,
    KEEPALIVED,
    TUNED_DEFAULT,
    Setting,
    Topology,
)
from tests.bench.stalls import Stall, StallMonitor
from tests.lab.lab import Lab
from tests.lab.node import RESPONDER, ZOOKEEPER
from tests.lab.outage import SHORTEST_GAP, Acknowledged
from tests.lab.spec import VIP, VIP6
from tests.lab.vip_history import AddressWatch, Tenure

EVIDENCE = Path("build/load")
FAILOVERS, OVERLAP, LOST = "needless failovers", "VIP on two nodes (ms)", "daemons that exited"
_SECONDS = 600.0
_STEP_S = 2.0
_AFTER_S = 2.0
"""How long the observation continues after the load, which can have a delayed effect."""
_SERVED_WITHIN_S = 20.0
_EARLY_COPIES = 3
_EQUAL = Setting(system=HAMGR, interval=DEFAULT), Setting(system=KEEPALIVED, interval=DEFAULT)

Tenures = Mapping[str, Sequence[Tenure]]
"""The periods in which a node held a VIP, by address."""


def failovers(tenures: Collection[Tenure], since: Instant) -> int:
    """Return how often, after `since`, a VIP was added to a node or was removed and not replaced.

    A move, a removal with a return to the same node, and a second holder each count once.
    """
    added = sum(tenure.begin > since for tenure in tenures)
    return added + all(tenure.end != NEVER for tenure in tenures)


def outages(
    replies: Sequence[Acknowledged], since: Instant, end: Instant, stalls: Sequence[Stall]
) -> list[ReplyGap]:
    """Return the gaps longer than SHORTEST_GAP between `since` and `end`.

    Stalls are assigned only to these gaps, because a run has 600,000 gaps and thousands of stalls.
    """
    return [
        gap._replace(
            stalls=[span for span in stalls if span.end > gap.start and span.start < gap.end]
        )
        for gap in reply_gaps([reply for reply in replies if reply.at <= end], since, end)
        if gap.end - gap.start > SHORTEST_GAP
    ]


class _Counters(NamedTuple):
    """The kernel's counters for the whole machine."""

    at: Instant
    cpu: CpuTimes
    waited_us: dict[str, int]
    """The time in which some task waited, by resource (the kernel's pressure stall information)."""
    vm: dict[str, int]

    @classmethod
    def now(cls) -> "_Counters":
        waited = {}
        for resource in ("cpu", "io", "memory"):
            with suppress(OSError):  # The kernel was built or booted without PSI.
                some = Path("/proc/pressure", resource).read_text().splitlines()[0]
                waited[resource] = int(some.rpartition("total=")[2])
        lines = map(str.split, Path("/proc/vmstat").read_text().splitlines())
        vm = {name: int(count) for name, count in lines}
        return cls(time.monotonic_ns(), CpuTimes.now(), waited, vm)

    def since(self, before: "_Counters") -> Iterator[Value]:
        elapsed = self.at - before.at
        vm = {name: count - before.vm[name] for name, count in self.vm.items()}
        reclaimed = (vm["pgsteal_file"] + vm["pgsteal_anon"]) * sysconf("SC_PAGE_SIZE")
        yield Value("duration (s)", MACHINE, elapsed / SECOND)
        yield Value("CPU busy (%)", MACHINE, self.cpu.percent_since(before.cpu))
        for resource, total in self.waited_us.items():
            waited = (total - before.waited_us[resource]) * 1000
            yield Value(f"{resource} pressure (%)", MACHINE, 100 * waited / elapsed)
        yield Value("written to disk (MiB)", MACHINE, vm["pgpgout"] // 1024)
        yield Value("memory reclaimed (MiB)", MACHINE, reclaimed // MIB)
        yield Value("OOM kills", MACHINE, vm["oom_kill"])


@contextmanager
def start_clusters(
    settings: tuple[Setting, Setting] = _EQUAL, *, confined: bool
) -> Iterator[Clusters]:
    """Start both clusters, in a memory control group if `confined`, and remove them on exit."""
    ours, theirs = settings
    with ExitStack() as stack:
        memory = stack.enter_context(memory_group()) if confined else None
        with memory.entered() if memory else nullcontext():
            lab = stack.enter_context(Lab.running(ours.spec(Topology())))
            spec = theirs.spec(Topology())
            peer_lab = stack.enter_context(Lab.running(replace(spec, name=f"{spec.name}k")))
            _discard_ledgers(lab)
            _discard_ledgers(peer_lab)
            peer = keepalived.Keepalived(theirs, peer_lab)
            peer.start()
        peer.wait_ready()
        lab.wait_settled()
        yield Clusters(lab, peer, memory, [])


def _discard_ledgers(lab: Lab) -> None:
    """Restart the responders without a ledger, so that a busy disk cannot delay their replies."""
    for node in lab.nodes.values():
        group = node.cgroup.below(RESPONDER)
        group.kill()
        group.wait_empty()
        (node.directory / "ledger").unlink(missing_ok=True)
        (node.directory / "ledger").symlink_to(devnull)
        node.start_responder()


def observe(clusters: Clusters, load: Load, seconds: float, evidence: Path) -> Iterator[Value]:
    """Apply a load for `seconds`, write the evidence, and yield the figures of both clusters."""
    labs = clusters.labs
    evidence.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        stack.callback(_copy_evidence, clusters, evidence / "end")
        watchers = {system: stack.enter_context(lab.watch()) for system, lab in labs.items()}
        clients = {system: stack.enter_context(lab.probe()) for system, lab in labs.items()}
        monitor = stack.enter_context(StallMonitor(clusters.hamgr.directory))
        monitor.wait_started()
        for client in clients.values():
            client.wait_served(_SERVED_WITHIN_S)
        daemons = {system: _daemons(lab) for system, lab in labs.items()}
        start = time.monotonic_ns()
        with load(clusters) as step:
            before = _Counters.now()
            _run_steps(clusters, step, seconds, watchers[HAMGR], start, evidence)
            clusters.figures.extend(_Counters.now().since(before))
        time.sleep(_AFTER_S)
        # The clients write their records at real-time priority, so the observation must end first.
        for watcher in watchers.values():
            watcher.close()
        end = time.monotonic_ns()
        tenures = {system: _tenures(watcher) for system, watcher in watchers.items()}
        stalls = [stall for stall in monitor.finish() if start < stall.end and stall.start < end]
        gaps = {}
        for system, lab in labs.items():
            yield Value(FAILOVERS, system, _failovers(tenures[system], start))
            yield Value(OVERLAP, system, two_owners_ms(tenures[system], {}, end))
            yield Value(LOST, system, len(daemons[system] - _daemons(lab)))
            gaps[system] = outages(clients[system].finish().in_time, start, end, stalls)
            yield Value("client downtime (ms)", system, down_ms(gaps[system]))
        stalled = [(stall.end - stall.start) / MILLISECOND for stall in stalls]
        yield Value("CPU stalls, total (ms)", MACHINE, sum(stalled))
        yield Value("CPU stalls, longest (ms)", MACHINE, max(stalled, default=0))
        yield from clusters.figures
        (evidence / "events.txt").write_text(_events(start, tenures, gaps, stalls))


def _run_steps(
    clusters: Clusters,
    step: Step,
    seconds: float,
    watcher: AddressWatch,
    since: Instant,
    evidence: Path,
) -> None:
    """Call `step` periodically, and copy the evidence in the step after a failover of hamgr."""
    end = time.monotonic() + seconds
    copied = [0]
    while (now := time.monotonic()) < end:
        count = _failovers(_tenures(watcher), since)
        step()
        time.sleep(max(0, min(now + _STEP_S, end) - time.monotonic()))
        if count > copied[-1] and len(copied) <= _EARLY_COPIES:
            copied.append(count)
            _copy_evidence(clusters, evidence / f"failover-{count}")


def _tenures(watcher: AddressWatch) -> Tenures:
    return {vip: watcher.tenures(vip) for vip in (VIP, VIP6)}


def _failovers(tenures: Tenures, since: Instant) -> int:
    return max(failovers(periods, since) for periods in tenures.values())


def _daemons(lab: Lab) -> set[int]:
    """Return the pids of the agents, deadmen, ZooKeeper servers and Keepalived processes."""
    pids: set[int] = set()
    for node in lab.nodes.values():
        pids.update(pid for pid in (node.agent_pid(), node.deadman_pid()) if pid is not None)
        for part in (ZOOKEEPER, keepalived.PART):
            pids.update(node.cgroup.below(part).pids())
    return pids


def _copy_evidence(clusters: Clusters, target: Path) -> None:
    """Copy all logs, and the agents' state directories, which contain the flight recorders."""
    for system, lab in clusters.labs.items():
        for log in (*lab.directory.glob("*.log"), *lab.directory.glob("*/*.log")):
            copy = target / system / log.relative_to(lab.directory)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(log, copy)
    for name, node in clusters.hamgr.nodes.items():
        with suppress(shutil.Error):  # The agent replaced a file. The other files were copied.
            shutil.copytree(node.state_dir, target / HAMGR / name / "state", dirs_exist_ok=True)


def _events(
    start: Instant,
    tenures: Mapping[str, Tenures],
    gaps: Mapping[str, Sequence[ReplyGap]],
    stalls: Sequence[Stall],
) -> str:
    events = [(start, "the load starts")]
    events += [
        (begin, f"CPU stall of {(end - begin) / MILLISECOND:.1f} ms") for begin, end in stalls
    ]
    for system, by_address in tenures.items():
        for tenure in (tenure for periods in by_address.values() for tenure in periods):
            events.append((tenure.begin, f"{system}: {tenure.address} added to {tenure.node}"))
            events.append((tenure.end, f"{system}: {tenure.address} removed from {tenure.node}"))
        events += [
            (gap.start, f"{system}: no reply for {(gap.end - gap.start) / MILLISECOND:.1f} ms")
            for gap in gaps[system]
        ]
    return "".join(f"{at / SECOND:.4f}  {text}\n" for at, text in sorted(events) if at != NEVER)


def _measure(
    name: str, load: Load, settings: tuple[Setting, Setting], options: Options
) -> Iterator[Value]:
    evidence = EVIDENCE / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    with start_clusters(settings, confined=load is loads.memory) as clusters:
        yield from observe(clusters, load, options.seconds or _SECONDS, evidence)


def _limits(name: str, figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    for metric, system in (
        *((metric, HAMGR) for metric in (FAILOVERS, OVERLAP, LOST, loads.FAILED_APPLIES)),
        (loads.EXITED_EARLY, MACHINE),
    ):
        for value in values(figures, metric, system):
            yield LimitCheck(f"{name}, {system}: {metric}", value, 0)


MEASUREMENTS = tuple(
    Measurement(
        name, _SECONDS / 60 + 0.5, partial(_measure, name, load, settings), partial(_limits, name)
    )
    for name, load, settings in (
        ("load_cpu", loads.cpu, _EQUAL),
        ("load_disk", loads.disk, _EQUAL),
        ("load_memory", loads.memory, _EQUAL),
        ("load_loss", loads.loss, _EQUAL),
        ("load_apply", loads.apply, _EQUAL),
        ("tuned_loss", loads.loss, (HAMGR_HALF, TUNED_DEFAULT)),
    )
)
