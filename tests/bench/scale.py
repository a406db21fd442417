"""Measure how heartbeat traffic and engine CPU time grow with the size of the cluster.

`python -m tests.bench.scale` runs real engines in virtual time, with at most seven voters, and
measures one second of steady state. `python -m tests.bench.scale groups` measures the time to plan
and to take over after a node with many groups fails.
"""

import math
import sys
import time
from collections import Counter

from hamgr.engine.engine import Engine
from hamgr.model.codec import HeartbeatCodec, encode
from hamgr.model.effects import AddAddresses, Effect, SendHeartbeat, Write
from hamgr.model.events import Event, HeartbeatReceived
from hamgr.model.heartbeat import VOTERS_MAX
from hamgr.model.records import PLAN
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import HEARTBEAT_LATENCY, Cluster

SIZES = (3, 7, 16, 100, 1000)
GROUPS = ((3, 100), (3, 1000), (7, 1000))
"""Pairs of node count and group count."""
CODEC = HeartbeatCodec("scale", [b"k" * 32])
JOINING = 6 * SECOND
MEASURED = SECOND
UDP_AND_IP_BYTES = 28


class Counted(Cluster):
    """A cluster that counts the heartbeats, bytes and engine CPU time of each node."""

    def __init__(self, spec: ClusterSpec) -> None:
        super().__init__(spec)
        self.took_ns = 0
        """CPU time of the most recent engine call."""
        self.cpu_ns: Counter[str] = Counter()
        self.sent: Counter[str] = Counter()
        self.received: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()

    def reset_counters(self) -> None:
        """Reset all counters."""
        for counter in (self.cpu_ns, self.sent, self.received, self.bytes):
            counter.clear()

    def deliver(self, node: str, event: Event) -> None:
        engine = self.engines.get(node)
        if engine is None:
            return
        began = time.thread_time_ns()
        effects = engine.handle(event, self.now)
        self.took_ns = time.thread_time_ns() - began
        self.cpu_ns[node] += self.took_ns
        for effect in effects:
            self._carry_out(node, engine, effect)
        self._arm_timer(node, engine)

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if not isinstance(effect, SendHeartbeat):
            super()._carry_out(node, engine, effect)
            return
        size = len(CODEC.encode(effect.heartbeat, effect.to)) + UDP_AND_IP_BYTES
        event = HeartbeatReceived(heartbeat=effect.heartbeat)
        self.sent[node] += 1
        self.received[effect.to] += 1
        self.bytes[node] += size
        self.bytes[effect.to] += size
        self.after(HEARTBEAT_LATENCY, lambda: self.deliver(effect.to, event), node)


def spec_with_nodes(nodes: int) -> ClusterSpec:
    """Return a cluster with at most seven voters and one group per three workers.

    A cluster without workers runs its groups on the voters. Only the first 100 nodes run groups, so
    that larger clusters differ in the node count alone.
    """
    names = [f"node-{number:04}" for number in range(nodes)]
    workers = names[VOTERS_MAX:100] or names
    groups = tuple(
        GroupSpec(name=f"group-{at // 3:03}", nodes=tuple(workers[at : at + 3]))
        for at in range(0, len(workers) - 1, 3)
    )
    return ClusterSpec(
        name="scale",
        groups=groups,
        nodes=tuple(NodeSpec(name=name, voter=at < VOTERS_MAX) for at, name in enumerate(names)),
    )


def measure(nodes: int) -> list[tuple[str, float, float, float, float]]:
    """Return one row each for voters and workers, with mean values per node and second.

    A row is (kind, heartbeats sent, heartbeats received, KiB, engine CPU time in ms).
    """
    cluster = Counted(spec_with_nodes(nodes))
    for node in cluster.spec.nodes:
        cluster.boot(node.name)
        cluster.advance(1 * MILLISECOND)
    cluster.advance(JOINING)
    cluster.reset_counters()
    cluster.advance(MEASURED)
    rows = []
    for kind, votes in (("voter", True), ("worker", False)):
        chosen = [node.name for node in cluster.spec.nodes if node.voter is votes]
        if chosen:
            share = len(chosen) * MEASURED / SECOND
            rows.append(
                (
                    kind,
                    sum(map(cluster.sent.__getitem__, chosen)) / share,
                    sum(map(cluster.received.__getitem__, chosen)) / share,
                    sum(map(cluster.bytes.__getitem__, chosen)) / share / 1024,
                    sum(map(cluster.cpu_ns.__getitem__, chosen)) / share / 1e6,
                )
            )
    return rows


class Timed(Counted):
    """A cluster that records the longest engine call for each kind of effect."""

    def __init__(self, spec: ClusterSpec) -> None:
        super().__init__(spec)
        self.longest_ns: Counter[str] = Counter()

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        kind = "other"
        if isinstance(effect, Write) and any(op.path == PLAN for op in effect.ops):
            kind = "plan"
        elif isinstance(effect, AddAddresses):
            kind = "take over"
        self.longest_ns[kind] = max(self.longest_ns[kind], self.took_ns)
        super()._carry_out(node, engine, effect)


def with_groups(nodes: int, groups: int) -> ClusterSpec:
    """Return a cluster whose groups may run on three nodes each, spread evenly."""
    names = [f"node-{number:04}" for number in range(nodes)]
    return ClusterSpec(
        name="scale",
        nodes=tuple(NodeSpec(name=name, voter=at < VOTERS_MAX) for at, name in enumerate(names)),
        groups=tuple(
            GroupSpec(
                name=f"group-{at:04}", nodes=tuple(names[(at + step) % nodes] for step in range(3))
            )
            for at in range(groups)
        ),
    )


def measure_groups(nodes: int, groups: int) -> tuple[float, float, int]:
    """Crash one node and return (planning ms, takeover ms, size of the plan in bytes).

    The times are those of the longest single engine call.
    """
    cluster = Timed(with_groups(nodes, groups))
    for node in cluster.spec.nodes:
        cluster.boot(node.name)
        cluster.advance(1 * MILLISECOND)
    cluster.advance(JOINING)
    cluster.longest_ns.clear()
    cluster.crash(cluster.spec.nodes[1].name)
    cluster.advance(MEASURED)
    plan = cluster.tree[PLAN][0]
    return (
        cluster.longest_ns["plan"] / 1e6,
        cluster.longest_ns["take over"] / 1e6,
        len(encode(plan)),
    )


def main(sizes: tuple[int, ...] = SIZES) -> None:
    """Print the table by cluster size and a logarithmic plot of the heartbeat rate."""
    write = sys.stdout.write
    plot: dict[str, list[str]] = {"worker": [], "voter": []}
    write("| nodes | role | heartbeats sent/s | received/s | KiB/s | engine, ms of CPU/s |\n")
    write("| --- | --- | --- | --- | --- | --- |\n")
    for nodes in sizes:
        for kind, sent, received, kib, cpu in measure(nodes):
            write(f"| {nodes} | {kind} | {sent:.0f} | {received:.0f} | {kib:.0f} | {cpu:.1f} |\n")
            marks = "#" * round(math.log2(sent))
            plot[kind].append(f"{kind:6} {nodes:5} {marks:14} {sent:.0f}")
            sys.stdout.flush()
    write("\n" + "\n".join((*plot["worker"], *plot["voter"])) + "\n")


def print_group_table() -> None:
    """Print the table by group count."""
    write = sys.stdout.write
    write("| nodes | groups | planning, ms | taking over, ms | plan record, KiB |\n")
    write("| --- | --- | --- | --- | --- |\n")
    for nodes, groups in GROUPS:
        plan, takeover, size = measure_groups(nodes, groups)
        write(f"| {nodes} | {groups} | {plan:.1f} | {takeover:.1f} | {size / 1024:.0f} |\n")
        sys.stdout.flush()


if __name__ == "__main__":
    if sys.argv[1:] == ["groups"]:
        print_group_table()
    else:
        main(tuple(map(int, sys.argv[1:])) or SIZES)
