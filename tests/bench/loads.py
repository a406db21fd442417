"""The loads under which tests.bench.under_load counts needless failovers.

A load is a context manager that yields a function. The caller calls that function about every two
seconds. On exit, the load adds figures to `Clusters.figures` that show that it had an effect.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import median
from typing import NamedTuple

from hamgr.model.types import MILLISECOND
from tests.bench import frames, keepalived
from tests.bench.keepalived import Keepalived
from tests.bench.measurement import Value
from tests.bench.memory_group import MemoryGroup
from tests.bench.settings import HAMGR, KEEPALIVED
from tests.lab import network
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, DISK_ROOT, GROUP, LabError, namespace

MACHINE = "machine"
"""The system of figures that describe the load on both clusters."""
STRESS_LOG = "load.log"
APPLY_LOG = "apply.log"
FAILED_APPLIES = "configurations not applied"
EXITED_EARLY = "load processes that exited early"
MIB = 1 << 20
_BUSY_PER_CPU = 4
_HEADROOM_MIB, _ANONYMOUS_MIB = 512, 416
"""The difference leaves room for ZooKeeper's heaps to grow."""
_LOSS_PERCENT = 20
_EXIT_WITHIN_S = 120.0
"""A killed writer exits only when its fsync has returned."""
_OTHER_VIPS = ((), ("10.77.1.150/24",), ("10.77.1.150/24", "10.77.1.151/24"))
"""The successive VIPs of a second group, which is thereby added, changed and removed."""


class Clusters(NamedTuple):
    """A hamgr cluster and a Keepalived cluster, each in a lab of its own."""

    hamgr: Lab
    keepalived: Keepalived
    memory: MemoryGroup | None
    """The group that contains the nodes of both labs, if the load needs one."""
    figures: list[Value]

    @property
    def labs(self) -> dict[str, Lab]:
        """The labs by system."""
        return {HAMGR: self.hamgr, KEEPALIVED: self.keepalived.lab}


Step = Callable[[], None]
Load = Callable[[Clusters], AbstractContextManager[Step]]


@contextmanager
def cpu(clusters: Clusters) -> Iterator[Step]:
    """Run four busy processes per CPU at ordinary priority."""
    count = _BUSY_PER_CPU * len(os.sched_getaffinity(0))
    with _stress(clusters, [_stress_ng("--cpu 1")] * count):
        yield lambda: None
    clusters.figures.append(Value("busy processes", MACHINE, count))


@contextmanager
def disk(clusters: Clusters) -> Iterator[Step]:
    """Saturate the file system of ZooKeeper's log and the agents' state, using at most 1.2 GiB.

    Two processes call fsync after every 512 MiB of sequential writes, and two after every random
    write of 4 KiB. Each step times an append with fsync, like that of ZooKeeper.
    """
    workers = [
        *(_overwrite(f"large{number}", "notrunc,fsync") for number in range(2)),
        *[_stress_ng("--hdd 1 --hdd-bytes 64M --hdd-write-size 4K --hdd-opts wr-rnd,fsync")] * 2,
    ]
    with open(DISK_ROOT / clusters.hamgr.spec.name / "fsync-test", "ab", buffering=0) as file:

        def append_ms() -> float:
            start = time.monotonic_ns()
            file.write(bytes(512))
            os.fsync(file.fileno())
            return (time.monotonic_ns() - start) / MILLISECOND

        idle = median(append_ms() for _ in range(9))
        loaded: list[float] = []
        with _stress(clusters, workers):
            yield lambda: loaded.append(append_ms())
    clusters.figures.extend(
        (
            Value("fsync without load, median (ms)", MACHINE, idle),
            Value("fsync, median (ms)", MACHINE, median(loaded)),
            Value("fsync, longest (ms)", MACHINE, max(loaded)),
        )
    )


@contextmanager
def memory(clusters: Clusters) -> Iterator[Step]:
    """Keep the control group that contains all nodes at its hard limit.

    One process takes most of the free memory as anonymous pages, and two others pass 1 GiB of files
    through the rest, so that allocations on the nodes have to reclaim pages. Files that were cached
    before the labs started, such as shared libraries, belong to another group and are not evicted.
    """
    assert clusters.memory is not None
    workers = [
        _stress_ng(f"--vm 1 --vm-bytes {_ANONYMOUS_MIB}M --vm-keep --vm-method write64"),
        *(_overwrite(f"cached{number}", "notrunc") for number in range(2)),
    ]
    with clusters.memory.limited(_HEADROOM_MIB * MIB) as limit, _stress(clusters, workers):
        yield lambda: None
    clusters.figures.append(Value("memory limit (MiB)", MACHINE, limit // MIB))


@contextmanager
def loss(clusters: Clusters) -> Iterator[Step]:
    """Drop 20 % of all frames between nodes, including ZooKeeper's. The client loses none."""
    for lab in clusters.labs.values():
        lab.lose(_LOSS_PERCENT)
        frames.count_forwarded(lab)
    yield lambda: None
    for system, lab in clusters.labs.items():
        offered, passed = frames.forwarded(lab)
        lab.lose(0)
        dropped = offered - passed
        clusters.figures.append(Value("frames dropped", system, dropped))
        clusters.figures.append(Value("frames dropped (%)", system, 100 * dropped / (offered or 1)))


@contextmanager
def apply(clusters: Clusters) -> Iterator[Step]:
    """Give both clusters a new configuration in each step.

    Each configuration changes a harmless setting of the observed group, and adds, changes or
    removes a second group. The nodes take turns to run `hamgr config apply`. Keepalived receives
    SIGHUP on all nodes.
    """
    lab, peer = clusters.hamgr, clusters.keepalived
    file = lab.nodes[lab.spec.members[0]].configuration
    original = file.read_text()
    statuses: list[int] = []

    def step() -> None:
        number = len(statuses) + 1
        for node in peer.lab.nodes:
            text = keepalived.configuration(peer.setting, peer.lab, node)
            peer.reload(node, changed_keepalived(text, number))
        file.with_suffix(".new").write_text(changed_hamgr(original, number, lab.spec.members))
        file.with_suffix(".new").replace(file)
        node = lab.spec.members[number % len(lab.spec.members)]
        result = lab.hamgr(
            node, "config", "apply", "--yes", "--overwrite", "--allow-removal", "--no-rollback"
        )
        statuses.append(result.returncode)
        with open(lab.directory / APPLY_LOG, "a") as log:
            log.write(f"{time.monotonic():.3f} {node}: exit status {result.returncode}\n")
            log.write(result.stdout + result.stderr)

    yield step
    reloads = min(
        node.log(keepalived.PART).read_text(errors="replace").count("Reloading ...")
        for node in peer.lab.nodes.values()
    )
    for system, count in ((HAMGR, statuses.count(0)), (KEEPALIVED, reloads)):
        clusters.figures.append(Value("configurations applied", system, count))
        clusters.figures.append(Value(FAILED_APPLIES, system, len(statuses) - count))


def changed_hamgr(original: str, number: int, nodes: Sequence[str]) -> str:
    """Return version `number` of a lab's hamgr.toml."""
    text = _insert_after(original, f"[group.{GROUP}]\n", f"stickiness = {number}\n")
    if vips := _OTHER_VIPS[number % len(_OTHER_VIPS)]:
        text += f"[group.other]\nnodes = {list(nodes)}\nvips = {list(vips)}\n"
    return text


def changed_keepalived(original: str, number: int) -> str:
    """Return version `number` of a node's keepalived.conf."""
    text = _insert_after(
        original, "vrrp_instance app {\n", f"    garp_master_refresh {3600 + number}\n"
    )
    if vips := _OTHER_VIPS[number % len(_OTHER_VIPS)]:
        addresses = "".join(f"        {vip}\n" for vip in vips)
        text += (
            f"vrrp_instance other {{\n    state BACKUP\n    interface {network.interface(1)}\n"
            "    virtual_router_id 52\n    advert_int 0.1\n"
            f"    virtual_ipaddress {{\n{addresses}    }}\n}}\n"
        )
    return text


def _insert_after(text: str, line: str, addition: str) -> str:
    assert line in text, f"the configuration has no line {line!r}"
    return text.replace(line, line + addition, 1)


def _stress_ng(options: str) -> str:
    return f"exec stress-ng --no-oom-adjust {options}"


def _overwrite(file: str, conversions: str) -> str:
    """Return a command that writes 512 MiB to the same blocks again and again.

    stress-ng creates a new file for each pass, which would make a thinly provisioned disk grow.
    """
    return (
        f"while :; do dd if=/dev/zero of={file} bs=1M count=512 conv={conversions} status=none"
        " || [ $? = 137 ] || exit; done"  # 137: the OOM killer chose dd.
    )


@contextmanager
def _stress(clusters: Clusters, workers: Sequence[str]) -> Iterator[None]:
    """Run shell commands in the lab's disk directory, and add a figure for those that exited early.

    Like each daemon of a node, each has a session of its own, so that automatic scheduling groups
    (sched(7)) give them equal shares. The OOM killer chooses them before any other process.
    """
    if not shutil.which("stress-ng"):
        raise LabError("stress-ng is not installed; run `.ci/setup --suites bench`")
    lab = clusters.hamgr
    load = Cgroup.for_lab(lab.spec.name).below("load")
    groups = [load.below(str(number)) for number in range(len(workers))]
    command = ("choom", "-n", "1000", "--", "env", "-C", str(DISK_ROOT / lab.spec.name), "sh", "-c")
    try:
        with clusters.memory.entered() if clusters.memory else nullcontext():
            for group, worker in zip(groups, workers, strict=True):
                group.start(
                    namespace(lab.spec.name, CLIENT),
                    [*command, worker],
                    lab.directory / STRESS_LOG,
                )
        yield
        exited = sum(not group.populated for group in groups)
        clusters.figures.append(Value(EXITED_EARLY, MACHINE, exited))
    finally:
        load.kill()
        deadline = time.monotonic() + _EXIT_WITHIN_S
        while load.populated and time.monotonic() < deadline:
            time.sleep(0.05)
