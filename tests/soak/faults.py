"""The faults of the soak test, and their random sequence."""

import random
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from enum import StrEnum
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import NamedTuple

from tests.integration.install.cluster import VIP
from tests.integration.install.disks import Disk
from tests.integration.install.nodes import CLIENT, Node
from tests.lab.spec import LabError
from tests.soak.background import repeating
from tests.soak.crm_faults import APPLICATION, PROXY, signalled, unreachable_vip
from tests.soak.database import STATE_VOLUME, Database
from tests.soak.host_faults import full_file_system, replaced_packages

Undo = Callable[[], object]
Inject = Callable[[Database, Node], Undo]
"""Injects a fault. The other fault of a pair may be in effect, even on the same node."""

WORKERS = r"hamgr\.adapters\.process\.worker_server "
_SNAPSHOT_AGE_S = 3.0
_DISK_ONSET_S = 12.0
_NODE_PAGES = 1 << 19
"""The memory that the OOM killer assumes for a node: 2 GiB."""


class Target(StrEnum):
    """The role of the node that a fault hits, at the time of the injection."""

    PRIMARY = "primary"
    SUCCESSOR = "successor"
    OTHER = "other replica"


def power_cut(_database: Database, node: Node) -> Undo:
    node.power_off()
    return node.power_on


def cold_start(database: Database, _node: Node) -> Undo:
    database.site.power_off()
    return lambda: database.site.each(Node.power_on)


def _block(database: Database, pairs: Iterable[tuple[str, str]]) -> Undo:
    own = list(pairs)
    database.blocked += own
    database.site.block(database.blocked)

    def unblock() -> None:
        for pair in own:
            database.blocked.remove(pair)
        database.site.block(database.blocked)

    return unblock


def _pairs(database: Database, *others: str) -> Iterator[tuple[str, str]]:
    return permutations([*(node.name for node in database.nodes), *others], 2)


def isolation(database: Database, node: Node) -> Undo:
    return _block(database, (pair for pair in _pairs(database, CLIENT) if node.name in pair))


def partition(database: Database, node: Node) -> Undo:
    """Separate a node from its peers. The clients still reach it."""
    return _block(database, (pair for pair in _pairs(database) if node.name in pair))


def one_way_partition(database: Database, node: Node) -> Undo:
    """Drop what the peers send to a node."""
    return _block(database, (pair for pair in _pairs(database) if pair[1] == node.name))


def full_partition(database: Database, _node: Node) -> Undo:
    """Separate all nodes from each other."""
    return _block(database, _pairs(database))


def interruption(seconds: float, database: Database, _node: Node) -> Undo:
    """Drop all frames for a moment, as a switch does while it changes its topology."""
    unblock = _block(database, _pairs(database, CLIENT))
    time.sleep(seconds)
    unblock()
    return lambda: None


def frozen_node(_database: Database, node: Node) -> Undo:
    node.freeze()
    return node.thaw


def cpu_quota(_database: Database, node: Node) -> Undo:
    """Leave a node a tenth of a core, as a hypervisor does that has run out of credits."""
    node.limit_cpu(0.1)
    return node.end_cpu_limit


def frozen_agent(_database: Database, node: Node) -> Undo:
    agents = node.processes(r"hamgr agent --config ")
    node.signal(agents, signal.SIGSTOP)
    return lambda: node.signal(agents, signal.SIGCONT)


def killed_server(database: Database, node: Node) -> Undo:
    node.signal(node.processes(database.server_pattern), signal.SIGKILL)
    return lambda: None


def removed_shared_memory(_database: Database, node: Node) -> Undo:
    """Do what logind's RemoveIPC does. Only PostgreSQL needs its shared memory afterwards."""
    with suppress(LabError):  # The node is off.
        if not node.is_frozen:
            node.run("find /dev/shm -type f -delete; ipcrm --all=shm")
    return lambda: None


def signalled_workers(number: signal.Signals, _database: Database, node: Node) -> Undo:
    """Signal all workers of a node. hamgr must replace a frozen one, so nothing resumes it."""
    node.signal(node.processes(WORKERS), number)
    return lambda: None


def oom_killer(_database: Database, node: Node) -> Undo:
    """Kill one process. The kernel takes the worst; here, its badness is a process's weight.

    The badness is the memory in use, plus `oom_score_adj` thousandths of all memory (proc(5)). A
    protected process keeps a small weight, because it is killed when nothing else is left.
    """
    weights = {}
    for pid in node.processes("."):
        with suppress(OSError, IndexError):
            process = Path(f"/proc/{pid}")
            is_inside = (
                len((process / "status").read_text().partition("NSpid:")[2].split("\n")[0].split())
                > 1
            )
            adjustment = int((process / "oom_score_adj").read_text())
            pages = int((process / "statm").read_text().split()[1])
            if (
                is_inside
                and adjustment > -1000
                and "/init.scope" not in (process / "cgroup").read_text()
            ):
                weights[pid] = max(pages + adjustment * _NODE_PAGES // 1000, pages // 10)
    for pid in random.choices(list(weights), list(weights.values())) if weights else ():
        with suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
            print(f"the OOM killer of {node} takes {command[:150]}", flush=True)  # noqa: T201
        node.signal([pid], signal.SIGKILL)
    return lambda: None


def zookeeper_down(database: Database, _node: Node) -> Undo:
    """Kill each ZooKeeper server as soon as systemd has restarted it."""

    def kill() -> None:
        for node in database.nodes:
            node.signal(node.processes("QuorumPeerMain"), signal.SIGKILL)

    return _repeat(database, kill, 0.2)


def _repeat(database: Database, action: Callable[[], None], pause_s: float) -> Undo:
    stack = database.cleanup.enter_context(ExitStack())
    stack.enter_context(repeating(action, pause_s))
    return stack.close


def _disk_fault(fault: Callable[[Disk], None], volume: str, database: Database, node: Node) -> Undo:
    disk = node.disks[volume or database.data_volume]
    fault(disk)

    def repair() -> None:
        if disk.has_failed:  # ext4 has aborted its journal, and needs a reboot.
            node.power_off()
            node.power_on()
        disk.repair()

    return repair


def restored_volume(database: Database, node: Node) -> Undo:
    """Cut a node's power, and return its data disk to a snapshot that lacks some commits."""
    node.disks[database.data_volume].take_snapshot()
    time.sleep(_SNAPSHOT_AGE_S)
    node.restore_snapshot(database.data_volume)
    return node.power_on


def slow_replay(database: Database, node: Node) -> Undo:
    """Let a replica apply changes for about 2% of the time, and give it a backlog."""

    def pause() -> None:
        try:
            with database.replay_paused(node):
                time.sleep(1)
        except LabError:  # The server is down.
            time.sleep(1)

    undo = _repeat(database, pause, 0.02)
    for primary in database.nodes:
        if primary.has_address(VIP) and not primary.is_frozen:
            with suppress(LabError):
                database.bulk_load(primary)
    return undo


def power_cut_with_lag(database: Database, node: Node) -> Undo:
    """Cut the primary's power while one replica is far behind in its replay."""
    undos = [slow_replay(database, database.others(node)[-1]), power_cut(database, node)]
    return lambda: [undo() for undo in undos]


class Kind(NamedTuple):
    """A kind of fault."""

    inject: Inject
    targets: tuple[Target, ...] = tuple(Target)
    """The roles that the fault can hit; none if it hits the whole cluster."""
    is_tolerated: bool = True
    """Whether writes must continue while this is the only fault."""
    onset_s: float = 0.0
    """How long the fault must last to have its effect."""
    damages_data: bool = False
    """Whether the target loses flushed data, so that a copy is justified."""
    is_latent: bool = False
    """Whether it harms only a later start or promotion, so that it usually begins a pair."""
    is_upgrade: bool = False
    """Whether it needs a working node, and is followed by a rolling restart."""


_DISK_FAULTS: dict[str, Callable[[Disk], None]] = {
    "hung": Disk.hang,
    "slow": Disk.slow_down,
    "full": Disk.fill,
    "failing": Disk.fail,
}
CRM_KINDS = {
    name: Kind(inject, targets=(), onset_s=onset_s)
    for name, inject, onset_s in (
        ("killed-application", partial(signalled, APPLICATION, signal.SIGKILL), 3),
        ("frozen-application", partial(signalled, APPLICATION, signal.SIGSTOP), 15),
        ("frozen-applications", partial(signalled, APPLICATION, signal.SIGSTOP, on_all=True), 35),
        ("killed-proxy", partial(signalled, PROXY, signal.SIGKILL), 3),
        ("frozen-proxy", partial(signalled, PROXY, signal.SIGSTOP), 20),
        ("unreachable-vip", partial(unreachable_vip, on_all=False), 20),
        ("users-network-down", partial(unreachable_vip, on_all=True), 35),
    )
}
"""These need the whole CRM example. The database must continue to commit during each."""
HOST_KINDS = {
    "replaced-packages": Kind(replaced_packages, onset_s=10, is_latent=True, is_upgrade=True),
    **{
        f"full-{path}": Kind(partial(full_file_system, path), (), onset_s=10, is_latent=True)
        for path in ("/run", "/tmp", "/var/log")
    },
    "removed-shared-memory": Kind(removed_shared_memory, onset_s=20),
    "killed-worker": Kind(partial(signalled_workers, signal.SIGKILL), onset_s=3),
    "frozen-worker": Kind(partial(signalled_workers, signal.SIGSTOP), onset_s=15),
    "oom-killer": Kind(oom_killer, onset_s=3),
    "cpu-quota": Kind(cpu_quota, onset_s=30),
}
"""A run begins with these, so that a short one has them all."""
KINDS = {
    **CRM_KINDS,
    **HOST_KINDS,
    "power-cut": Kind(power_cut),
    "isolation": Kind(isolation),
    "partition": Kind(partition),
    "one-way-partition": Kind(one_way_partition),
    "full-partition": Kind(full_partition, targets=(), is_tolerated=False),
    "interruption-0.5s": Kind(partial(interruption, 0.5), targets=()),
    "interruption-3s": Kind(partial(interruption, 3), targets=()),
    "frozen-node": Kind(frozen_node),
    "frozen-agent": Kind(frozen_agent, onset_s=3),
    "killed-server": Kind(killed_server),
    "zookeeper-down": Kind(zookeeper_down, targets=(), onset_s=3),
    "cold-start": Kind(cold_start, targets=(), is_tolerated=False),
    **{
        f"{name}-{disk}-disk": Kind(partial(_disk_fault, fault, volume), onset_s=_DISK_ONSET_S)
        for disk, volume in (("data", ""), ("state", STATE_VOLUME))
        for name, fault in _DISK_FAULTS.items()
    },
    "slow-replay": Kind(slow_replay, targets=(Target.SUCCESSOR, Target.OTHER), onset_s=3),
    "power-cut-with-lag": Kind(power_cut_with_lag, targets=(Target.PRIMARY,)),
    "restored-volume": Kind(restored_volume, damages_data=True),
}
PAIR_SHARE, LATENT_PAIR_SHARE = 0.4, 0.8
LONG_S = 7.0
"""A duration after which a failed replica has left the sync set."""


class Step(NamedTuple):
    """One injection, and the time until the next injection or the first undo."""

    kind: str
    target: Target
    pause_s: float

    def __str__(self) -> str:
        return f"{self.kind} of {self.target}" if KINDS[self.kind].targets else self.kind


class Fault(NamedTuple):
    """A single fault or a pair."""

    steps: tuple[Step, ...]
    awaits_writes: bool
    """Writes must resume before the undo. Otherwise the undo may interrupt a failover."""
    undo_in_order: bool
    undo_pause_s: float
    """The time between undoing the two faults of a pair."""


def single(name: str) -> Fault:
    """Return a kind of fault alone, on the primary if it can hit that, until writes resume."""
    kind = KINDS[name]
    step = Step(name, next(iter(kind.targets), Target.PRIMARY), 0 if kind.is_tolerated else 2)
    return Fault((step,), awaits_writes=kind.is_tolerated, undo_in_order=True, undo_pause_s=0)


def sequence(seed: int, kinds: Sequence[str]) -> Iterator[Fault]:
    """Yield faults without end. Each round has every kind once, alone or with another one."""
    rng = random.Random(seed)

    def step(kind: str) -> Step:
        targets = KINDS[kind].targets or (Target.PRIMARY,)
        [target] = rng.choices(targets, [4 if each is Target.PRIMARY else 1 for each in targets])
        pause_s = LONG_S if rng.random() < 0.08 else rng.uniform(0, 2)
        return Step(kind, target, round(pause_s, 2))

    order = sorted(rng.sample(kinds, len(kinds)), key=lambda kind: kind not in HOST_KINDS)
    while True:
        for kind in order:
            is_pair = rng.random() < (LATENT_PAIR_SHARE if KINDS[kind].is_latent else PAIR_SHARE)
            names = (kind, rng.choice(kinds)) if is_pair else (kind,)
            yield Fault(
                steps=tuple(map(step, sorted(names, key=lambda name: not KINDS[name].is_upgrade))),
                awaits_writes=not is_pair and KINDS[kind].is_tolerated and rng.random() < 0.7,
                undo_in_order=rng.random() < 0.5,
                undo_pause_s=round(rng.uniform(0, 1.5), 2),
            )
        order = rng.sample(kinds, len(kinds))
