"""Measure the failover of 1,000 VIPs, in one group (`many_vips`) or in 1,000 (`many_groups`).

One of three nodes has all VIPs and loses power. The figures are the times from then until the first
and the last VIP answer a ping from the client (tests.bench.pings), whose neighbour table still has
the crashed node's MAC address for each VIP.

Both systems send heartbeats every 100 ms, except that hamgr needs 500 ms for `many_groups`.
Starting or planning 1,000 groups occupies an agent for longer than a lease at 100 ms allows.

No socket buffer of an agent exceeds the kernel's default of 212,992 bytes (see small_buffers).
This is stricter than a default kernel, on which the agent enlarges some buffers with CAP_NET_ADMIN.
Keepalived keeps the default sizes. The largest buffer on the holder is read from the kernel.

Keepalived has the VRRP priorities 110, 100 and 90. It sends one gratuitous ARP packet per address
instead of five, which would delay its later addresses.
For `many_vips` it has one instance, with all addresses but
one in virtual_ipaddress_excluded. For `many_groups` it has 1,000 instances. A network allows 255
virtual router IDs, so they advertise by multicast on four networks.
"""

import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from unittest.mock import patch

from msgspec.structs import replace

from hamgr.config.validate import INTERVAL_PER_GROUP
from hamgr.model.types import MILLISECOND, SECOND
from tests.bench.keepalived import GLOBAL_SETTINGS, Keepalived
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.metrics import Figure
from tests.bench.pings import Pinger
from tests.bench.runner import wait_for_offset
from tests.bench.settings import DEFAULT, HAMGR, KEEPALIVED, Setting, Topology
from tests.bench.system import Hamgr, SystemUnderTest
from tests.lab import netns, network
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, LabError, namespace

FIRST, LAST = "first VIP answers (ms)", "last VIP answers (ms)"
UNSTABLE = "VIPs lost or duplicated after the takeover"
BUFFER = "largest socket buffer (bytes)"
_DEFAULT_BUFFER = 212_992
_RUNS = 3
_NEIGHBOUR_LIMIT = Path("/proc/sys/net/ipv4/neigh/default/gc_thresh2")
_NETWORK = "10.80.0.0/16"
_ADDRESSES = tuple(f"10.80.{1 + at // 250}.{1 + at % 250}" for at in range(1000))
_INTERFACE = network.interface(1)
_INSTANCES_PER_RING = 250
_READY_WITHIN_S, _ANSWER_WITHIN_S = 60.0, 30.0
_STABLE_S, _STEP_S = 6.0, 0.5
"""Both systems have finished repeating their announcements after `_STABLE_S`."""

Groups = Sequence[Sequence[str]]
"""The addresses of each group or VRRP instance."""


class _Instances(Keepalived):
    """Keepalived with one instance per group. Preemption keeps all instances on one node."""

    def __init__(self, setting: Setting, lab: Lab, groups: Groups) -> None:
        super().__init__(setting, lab)
        self._groups = groups

    def configuration(self, node: str) -> str:
        priority = self.setting.priorities[self.lab.spec.node_names.index(node)]
        lines = ["global_defs {", GLOBAL_SETTINGS, "vrrp_garp_master_repeat 1", "}"]
        for number, addresses in enumerate(self._groups):
            ring, router = divmod(number, _INSTANCES_PER_RING)
            first, *others = (f"{address}/32 dev {_INTERFACE}" for address in addresses)
            lines += [
                f"vrrp_instance g{number} {{",
                "state BACKUP",
                f"interface {network.interface(ring + 1)}",
                f"virtual_router_id {router + 1}",
                f"priority {priority}",
                f"advert_int {self.setting.interval / SECOND:g}",
                *("virtual_ipaddress {", first, "}"),
                *(("virtual_ipaddress_excluded {", *others, "}") if others else ()),
                "}",
            ]
        return "\n".join(lines) + "\n"

    def wait_ready(self) -> None:
        """Return at once, because `_wait_holder` checks the addresses of both systems."""


def _hamgr_groups(groups: Groups) -> str:
    tables = []
    for number, addresses in enumerate(groups):
        vips = (f'{{ address = "{vip}/16", interface = "{_INTERFACE}" }}' for vip in addresses)
        tables.append(
            f'[group.g{number}]\nnodes = ["n1", "n2", "n3"]\nvips = [{", ".join(vips)}]\n'
        )
    return "".join(tables)


@contextmanager
def _start(name: str, groups: Groups) -> Iterator[SystemUnderTest]:
    needed = len(groups) * INTERVAL_PER_GROUP if name == HAMGR else 0
    setting = Setting(system=name, interval=max(DEFAULT, needed))
    if name == HAMGR:
        spec = replace(setting.spec(Topology()), custom_groups=_hamgr_groups(groups))
        small_buffers = str(Path(__file__).with_name("small_buffers"))
        with patch.dict(os.environ, PYTHONPATH=small_buffers), Lab.running(spec) as lab:
            yield Hamgr(setting, lab)
    else:
        rings = -(-len(groups) // _INSTANCES_PER_RING)
        with Lab.running(setting.spec(Topology(rings=rings))) as lab:
            system = _Instances(setting, lab, groups)
            system.start()
            yield system


def _counts(system: SystemUnderTest, nodes: Iterable[str]) -> dict[str, int]:
    """Return the number of VIPs on each node."""
    namespaces = {name: system.lab.nodes[name].namespace for name in nodes}
    return {
        name: netns.run("ip", "-n", space, "-o", "-4", "address").count(" 10.80.")
        for name, space in namespaces.items()
    }


def _worst_deviation(system: SystemUnderTest, survivors: Iterable[str]) -> int:
    """Watch the nodes for some time, and return the most VIPs that were lost, doubled or moved."""
    first = _counts(system, survivors)
    end, worst = time.monotonic() + _STABLE_S, abs(sum(first.values()) - len(_ADDRESSES))
    while time.monotonic() < end:
        time.sleep(_STEP_S / 5)
        worst = max(worst, *(abs(n - first[node]) for node, n in _counts(system, first).items()))
    return worst


def _wait_holder(system: SystemUnderTest) -> str:
    """Wait until one node has had all VIPs for some time, and return it. Raises LabError."""
    end, since = time.monotonic() + _READY_WITHIN_S, time.monotonic()
    last: dict[str, int] = {}
    while time.monotonic() < end:
        counts = _counts(system, system.lab.nodes)
        if counts != last:
            last, since = counts, time.monotonic()
        holder = max(counts, key=counts.__getitem__)
        complete = counts[holder] == sum(counts.values()) == len(_ADDRESSES)
        if complete and time.monotonic() - since >= _STABLE_S:
            return holder
        time.sleep(_STEP_S)
    raise LabError(
        f"{system.setting}: no node kept all VIPs within {_READY_WITHIN_S:g} s: {last}\n"
        + "\n".join(node.tail(system.part) for node in system.lab.nodes.values())
    )


def _largest_buffer(system: SystemUnderTest, node: str) -> int:
    """Return the largest buffer of a node's sockets in bytes. TCP sizes its buffers itself."""
    script = 'echo $$; exec ss --net "$0" -amnOH --query=udp,raw,packet,netlink,unix'
    pid, *lines = netns.run("sh", "-c", script, system.lab.nodes[node].namespace).splitlines()
    # ss also lists its own netlink socket, whose port is its pid.
    others = "".join(line for line in lines if f":{pid} " not in line)
    return max(map(int, re.findall(r",[rt]b(\d+)", others)))


def _crash_holder(system: SystemUnderTest, number: int) -> Iterator[Value]:
    lab, name = system.lab, system.setting.system
    holder = _wait_holder(system)
    yield Value(BUFFER, name, _largest_buffer(system, holder))
    with closing(Pinger(lab)) as pinger:
        pinger.first_answers(_ADDRESSES, _ANSWER_WITHIN_S, scan_after_s=0)
    time.sleep(_STEP_S)
    wait_for_offset(system, holder, number)
    # `crash` can return after the takeover has begun, so the client runs in another thread.
    with closing(Pinger(lab)) as pinger, ThreadPoolExecutor(1) as pool:
        pending = pool.submit(pinger.first_answers, _ADDRESSES, _ANSWER_WITHIN_S)
        began = time.monotonic_ns()
        dead = lab.crash(holder)
        answers = pending.result()
    if answers[0] < dead:
        raise LabError(f"{system.setting}: a VIP answered before {holder} had lost power")
    yield Value(FIRST, name, (answers[0] - began) / MILLISECOND)
    yield Value(LAST, name, (answers[-1] - began) / MILLISECOND)
    yield Value(UNSTABLE, name, _worst_deviation(system, lab.nodes.keys() - {holder}))


def _measure(groups: Groups, options: Options) -> Iterator[Value]:
    if int(_NEIGHBOUR_LIMIT.read_text()) < 2 * len(_ADDRESSES):
        raise LabError(
            "the client's neighbours would fill the table that all namespaces share; raise "
            "net.ipv4.neigh.default.gc_thresh2 to 2048 and gc_thresh3 to 4096"
        )
    for name in (HAMGR, KEEPALIVED):
        with _start(name, groups) as system:
            yield Value("interval (ms)", name, system.setting.interval_ms)
            client = namespace(system.lab.spec.name, CLIENT)
            netns.run("ip", "-n", client, "route", "add", _NETWORK, "dev", _INTERFACE)
            for number in range(options.runs or _RUNS):
                if number:
                    system.restore()
                yield from _crash_holder(system, number)


def _limits(name: str, figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    ours, theirs = values(figures, LAST, HAMGR), values(figures, LAST, KEEPALIVED)
    if ours and theirs:
        ratio = median(ours) / median(theirs)
        yield LimitCheck(f"{name}: time until the last VIP answers, hamgr / Keepalived", ratio, 1.0)
    if unstable := values(figures, UNSTABLE, HAMGR):
        yield LimitCheck(f"{name}: {UNSTABLE}", max(unstable), 0)
    if buffers := values(figures, BUFFER, HAMGR):
        ratio = max(buffers) / _DEFAULT_BUFFER
        yield LimitCheck(f"{name}: largest socket buffer / the kernel's default", ratio, 1.0)


def _measurement(name: str, groups: Groups) -> Measurement:
    return Measurement(name, 2.0, partial(_measure, groups), partial(_limits, name))


MANY_VIPS = _measurement("many_vips", [_ADDRESSES])
MANY_GROUPS = _measurement("many_groups", [[address] for address in _ADDRESSES])
