"""Run Debian's Keepalived in the lab, on the same nodes and with the same two VIPs as hamgr.

Keepalived is configured for speed: VRRPv3, unicast advertisements, and the same real-time priority
and memory locking as hamgr. Each node has its own PID files, because all nodes share /run.
RLIMIT_RTTIME is not set, because the kernel kills the VRRP process on a busy machine when it
exceeds Keepalived's default of 10 ms. Keepalived 2.2.7 logs the value 0 as invalid and then sets no
limit.
"""

import json
import re
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamgr.model.types import SECOND, Instant
from tests.bench.settings import Setting
from tests.lab import netns, network
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.spec import VIP, VIP6, LabError, address

PART = "keepalived"
_PARENT, _CHILD, _LEAVE = "parent.pid", "vrrp.pid", "leave"
_VRRP, _PROTOCOL_AT = 112, 9
_RT_PRIORITY = 40
"""SCHED_RR priority, equal to that of the hamgr agent."""
_READY_WITHIN_S, _STEP_S = 30.0, 0.02
_STABLE_INTERVALS = 4
"""Longer than the master down interval (3 intervals plus skew), so any takeover is complete."""
_STABLE_S = 0.3
_STATES = re.compile(r"\(app\) Entering (\w+) STATE")


GLOBAL_SETTINGS = f"""\
    vrrp_version 3
    vrrp_rt_priority {_RT_PRIORITY}
    vrrp_rlimit_rttime 0
    vrrp_no_swap
    max_auto_priority -1"""
_CONFIGURATION = """global_defs {{
    router_id {node}
{global_settings}
}}
track_file leave {{
    file "{leave}"
    weight 0
    init_file 0
}}
vrrp_instance app {{
    state BACKUP
    nopreempt
    interface {advert_interface}
    virtual_router_id 51
    priority {priority}
    advert_int {advert_int:g}
    unicast_src_ip {source}
    unicast_peer {{
{peers}
    }}
    virtual_ipaddress {{
        {vip}/24 dev {interface}
    }}
    virtual_ipaddress_excluded {{
        {vip6}/64 dev {interface}
    }}
{tracked}    track_file {{
        leave
    }}
}}
"""


def available() -> str:
    """Return the path of the keepalived binary, or "" if it is not installed."""
    return shutil.which("keepalived") or ""


def configuration(setting: Setting, lab: Lab, node: str) -> str:
    """Return the contents of keepalived.conf for a node."""
    ring, interface = setting.advert_ring, network.interface(1)
    peers = "\n".join(
        f"        {address(peer, ring)}" for peer in lab.spec.node_names if peer != node
    )
    return _CONFIGURATION.format(
        node=node,
        global_settings=GLOBAL_SETTINGS,
        leave=lab.nodes[node].directory / _LEAVE,
        interface=interface,
        vip=VIP,
        vip6=VIP6,
        advert_interface=network.interface(ring),
        advert_int=setting.interval / SECOND,
        priority=setting.priorities[lab.spec.node_names.index(node)],
        source=address(node, ring),
        peers=peers,
        tracked="" if ring == 1 else f"    track_interface {{ {interface} }}\n",
    )


class Keepalived:
    """The Keepalived processes on all nodes of a lab."""

    part = PART

    def __init__(self, setting: Setting, lab: Lab) -> None:
        self.setting = setting
        self.lab = lab
        self._stopping: list[str] = []
        """Nodes that received SIGTERM. Shutdown takes about a second, longer than some faults."""

    def configuration(self, node: str) -> str:
        """Return the contents of keepalived.conf for a node."""
        return configuration(self.setting, self.lab, node)

    def start(self) -> None:
        """Start Keepalived on each node where it is not running."""
        for name, node in self.lab.nodes.items():
            if not _group(node).populated:
                file = node.directory / "keepalived.conf"
                file.write_text(self.configuration(name))
                (node.directory / _LEAVE).write_text("0")
                # Remove stale PID files as a reboot would. A killed parent can still be a zombie.
                for pid_file in (_PARENT, _CHILD):
                    (node.directory / pid_file).unlink(missing_ok=True)
                _group(node).start(node.namespace, _command(node, file), node.log(PART))

    def wait_ready(self) -> None:
        """Wait for a stable state with one master. Raise LabError on timeout."""
        stable_s = _STABLE_S + _STABLE_INTERVALS * self.setting.interval / SECOND
        end, since, last = time.monotonic() + _READY_WITHIN_S, time.monotonic(), ""
        while last == "" or time.monotonic() - since < stable_s:
            if time.monotonic() > end:
                raise LabError(
                    f"{self.setting}: no stable master within {_READY_WITHIN_S:g} s\n"
                    + "\n".join(node.tail(PART) for node in self.lab.nodes.values())
                )
            time.sleep(_STEP_S)
            if (now := self._master()) != last:
                last, since = now, time.monotonic()

    def restore(self) -> None:
        """Remove all faults, restart stopped processes, and wait for a stable master."""
        self.lab.heal()
        for node in self.lab.nodes.values():
            group = _group(node)
            group.freeze(False)
            for pid in group.pids():
                group.signal(pid, signal.SIGCONT)
            (node.directory / _LEAVE).write_text("0")
        while self._stopping:
            _group(self.lab.nodes[self._stopping.pop()]).wait_empty()
        self.start()
        self.wait_ready()

    def recorders(self, since: Instant) -> dict[str, list[dict[str, Any]]]:
        """Return {}, because Keepalived's log has no monotonic timestamps."""
        return {}

    def heartbeat(self, packet: bytes) -> bool:
        """Return whether the packet is a VRRP advertisement."""
        return packet[_PROTOCOL_AT] == _VRRP

    def reload(self, name: str, text: str) -> None:
        """Replace a node's keepalived.conf and send SIGHUP to the parent, as systemd does."""
        file = self.lab.nodes[name].directory / "keepalived.conf"
        file.with_suffix(".new").write_text(text)
        file.with_suffix(".new").replace(file)
        self._signal(name, _PARENT, signal.SIGHUP)

    def switch_over(self, holder: str) -> Instant:
        """Put the master into the FAULT state through a tracked file."""
        at = time.monotonic_ns()
        (self.lab.nodes[holder].directory / _LEAVE).write_text("1")
        return at

    def stop(self, holder: str) -> Instant:
        """Send SIGTERM to the parent process, as systemd does."""
        self._stopping.append(holder)
        return self._signal(holder, _PARENT, signal.SIGTERM)

    def kill(self, holder: str) -> Instant:
        """Kill the VRRP child process. The parent keeps running."""
        return self._signal(holder, _CHILD, signal.SIGKILL)

    def freeze(self, holder: str) -> Instant:
        """Send SIGSTOP to the VRRP child process. The parent keeps running."""
        return self._signal(holder, _CHILD, signal.SIGSTOP)

    def freeze_all(self, holder: str) -> Instant:
        """Freeze the parent and the child process."""
        at = time.monotonic_ns()
        _group(self.lab.nodes[holder]).freeze(True)
        return at

    def _master(self) -> str:
        """Return the only holder of the VIP if it is MASTER and all others are BACKUP, else ""."""
        nodes = self.lab.nodes.values()
        owners = [node.name for node in nodes if _has_address(node)]
        states = {node.name: _state(node) for node in nodes}
        stable = all(
            state == ("MASTER" if name in owners else "BACKUP") for name, state in states.items()
        )
        return owners[0] if len(owners) == 1 and stable else ""

    def _signal(self, name: str, file: str, number: signal.Signals) -> Instant:
        node = self.lab.nodes[name]
        pid = int((node.directory / file).read_text())
        at = time.monotonic_ns()
        _group(node).signal(pid, number)
        return at


def _command(node: Node, file: Path) -> list[str]:
    return [
        available(),
        "--dont-fork",
        "--vrrp",
        "--log-console",
        "--no-syslog",
        "--log-detail",
        "--use-file",
        str(file),
        "--pid",
        str(node.directory / _PARENT),
        "--vrrp_pid",
        str(node.directory / _CHILD),
    ]


def _group(node: Node) -> Cgroup:
    return node.cgroup.below(PART)


def _has_address(node: Node) -> bool:
    output = netns.run("ip", "-n", node.namespace, "-json", "address", "show", "to", VIP)
    return any(link.get("addr_info") for link in json.loads(output))


def _state(node: Node) -> str:
    """Return the last VRRP state in the node's log, or "" if there is none yet."""
    with suppress(FileNotFoundError):
        if states := _STATES.findall(node.log(PART).read_text(errors="replace")):
            return str(states[-1])
    return ""
