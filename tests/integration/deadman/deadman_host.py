"""Helpers for the deadman tests: a network namespace with an address monitor, and a fake agent."""

import contextlib
import ctypes
import json
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from hamgr import deadman
from hamgr.adapters.process import syscalls
from tests.support.netns import EVENT_TIMEOUT_S, Segment

ROOT = Path(__file__).resolve().parents[3]
FEEDER = Path(__file__).with_name("feeder.py")
V4, V6 = "10.99.0.100/24", "fd00:99::100/64"


class Node(Segment):
    """A network namespace whose address changes are monitored."""

    def __init__(self) -> None:
        super().__init__("node")

    def __enter__(self) -> "Node":
        super().__enter__()
        self.monitor = self._monitor()
        return self

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "monitor"):
            self.monitor.close()
        super().__exit__()

    def add(self, cidr: str, interface: str = "eth0") -> None:
        self.ip("node", f"address add {cidr} dev {interface} {'nodad' * (':' in cidr)}")

    def holds(self, cidr: str) -> bool:
        return self.has("node", cidr.split("/")[0])

    def removed_at(self, cidr: str, within: float = EVENT_TIMEOUT_S) -> int:
        """Wait until the kernel reports the address as removed. Return the monotonic time in ns."""
        wanted = socket.inet_pton(
            socket.AF_INET6 if ":" in cidr else socket.AF_INET, cidr.split("/")[0]
        )
        until = time.monotonic() + within
        while select.select([self.monitor], [], [], max(0, until - time.monotonic()))[0]:
            data = self.monitor.recv(65536)
            now = time.monotonic_ns()
            for kind, _, _, message in deadman.each_message(data):
                if kind == deadman.RTM_DELADDR and deadman.place_of(message)[0] == wanted:
                    return now
        raise AssertionError(f"{cidr} was not removed within {within} s")

    def _monitor(self) -> socket.socket:
        """Open a netlink socket in the namespace, using a temporary thread for setns(2)."""
        sockets: queue.Queue[socket.socket] = queue.Queue()

        def open_in_namespace() -> None:
            with open(f"/run/netns/{self.namespace('node')}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0x40000000) == 0
            monitor = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            monitor.bind((0, 0x10 | 0x100))  # RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
            sockets.put(monitor)

        thread = threading.Thread(target=open_in_namespace)
        thread.start()
        thread.join()
        return sockets.get_nowait()


class Agent:
    """A fake agent process (feeder.py). `unread` holds output that no test has waited for yet."""

    def __init__(self, node: Node, run_dir: Path, *groups: str) -> None:
        self.process = node.start(
            "node",
            sys.executable,
            str(FEEDER),
            str(run_dir),
            *groups,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            bufsize=1,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        self.unread: list[dict[str, Any]] = []
        self.deadman_pid = 0
        self._deadman_pidfds: list[int] = []

    def begin(self) -> "Agent":
        self.adopt(self.wait("ready")["deadman"])
        return self

    def wait(self, key: str, containing: str = "") -> dict[str, Any]:
        for index, message in enumerate(self.unread):
            if key in message and containing in str(message[key]):
                return self.unread.pop(index)
        assert self.process.stdout and self.process.stderr
        while text := self.process.stdout.readline():
            line: dict[str, Any] = json.loads(text)
            if key in line and containing in str(line[key]):
                return line
            self.unread.append(line)
        raise AssertionError(f"the agent ended without {key}: {self.process.stderr.read()}")

    def call(self, *command: object) -> Any:
        assert self.process.stdin
        self.process.stdin.write(json.dumps(command) + "\n")
        return self.wait("answer")["answer"]

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def adopt(self, deadman_pid: int) -> None:
        """Record the deadman's pid, so that `close` kills it even if it is orphaned."""
        self.deadman_pid = deadman_pid
        self._deadman_pidfds.append(syscalls.pidfd_open(deadman_pid))

    def close(self) -> None:
        """Kill the agent and its deadman processes, which would keep its pipes open."""
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        with contextlib.suppress(OSError):
            self._deadman_pidfds += [
                syscalls.pidfd_open(int(child)) for child in children.read_text().split()
            ]
        self.process.kill()
        for pidfd in self._deadman_pidfds:
            with contextlib.suppress(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
        self.process.communicate()


def wait_for_exit(process: int, within: float = EVENT_TIMEOUT_S) -> None:
    with contextlib.suppress(ProcessLookupError):
        pidfd = syscalls.pidfd_open(process)
        try:
            assert select.select([pidfd], [], [], within)[0], f"process {process} did not end"
        finally:
            os.close(pidfd)
