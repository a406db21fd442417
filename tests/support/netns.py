"""Simulated machines for tests: network namespaces on one Ethernet segment.

    with Segment("a", "b", "client") as lan:
        lan.ip("a", "address add 10.0.0.100/24 dev eth0")
        lan.run("client", "ping", "-c1", "10.0.0.100")
        lan.call("b", socket.gethostname)

Machine N (counted from 1) has an eth0 with 10.0.0.N/24 and 2001:db8::N/64. The bridge is in a
separate namespace, "switch". Namespace names are unique and identify the test process. If that
process is killed, the next test run removes its namespaces.
"""

import contextlib
import ctypes
import functools
import multiprocessing
import os
import re
import secrets
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

from tests.lab.netns import NETNS
from tests.lab.spec import OwnerProcess

EVENT_TIMEOUT_S = 60.0
"""Timeout for expected events, long enough for a heavily loaded machine."""
_CLONE_NEWNET = 0x40000000
_OWNED = re.compile("hgt([0-9a-f]+)-([0-9a-f]+)-[0-9a-f]{4}-")
"""Matches the owner's pid and start time. The start time is needed because pids are reused."""


class Segment:
    """A few machines on one Ethernet segment. A context manager."""

    def __init__(self, *machines: str) -> None:
        owner = OwnerProcess.current()
        self._prefix = f"hgt{owner.pid:x}-{owner.started:x}-{secrets.token_hex(2)}"
        self.machines = machines
        self._processes: list[subprocess.Popen[Any]] = []

    def __enter__(self) -> Self:
        remove_leftovers()
        try:
            self._make()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
            for stream in filter(None, (process.stdin, process.stdout, process.stderr)):
                with contextlib.suppress(BrokenPipeError):
                    stream.close()
        for machine in (*self.machines, "switch"):
            subprocess.run(
                ["ip", "netns", "del", self.namespace(machine)],
                check=False,
                stderr=subprocess.DEVNULL,
            )

    def namespace(self, machine: str) -> str:
        """The name of the machine's namespace, as `ip netns` knows it."""
        return f"{self._prefix}-{machine}"

    def address(self, machine: str, version: int = 4) -> str:
        """The machine's own address."""
        number = self.machines.index(machine) + 1
        return f"10.0.0.{number}" if version == 4 else f"2001:db8::{number}"

    def ip(self, machine: str, command: str) -> str:
        """Run an ip(8) command, written as one string, on the machine; "switch" is one too."""
        return _tool("ip", "-n", self.namespace(machine), *command.split())

    def run(self, machine: str, *argv: str) -> str:
        """Run a program on the machine and return what it prints."""
        return _tool("ip", "netns", "exec", self.namespace(machine), *argv)

    def start(self, machine: str, *argv: str, **options: Any) -> subprocess.Popen[Any]:
        """Start a program on the machine, in a private mount namespace. It is killed on exit.

        This avoids `ip netns exec`, which mounts a new /sys and thereby hides the control groups.
        """
        process = subprocess.Popen(
            [
                "nsenter",
                f"--net=/run/netns/{self.namespace(machine)}",
                "--",
                "unshare",
                "--mount",
                "--propagation",
                "slave",
                "--",
                *argv,
            ],
            **options,
        )
        self._processes.append(process)
        return process

    def call(self, machine: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a function called on the machine. Raises AssertionError if it
        raises.
        """
        here, there = multiprocessing.Pipe(duplex=False)
        child = multiprocessing.get_context("fork").Process(
            target=_enter_and_call, args=(there, self.namespace(machine), function, arguments)
        )
        child.start()
        there.close()
        try:
            result, error = here.recv()
        finally:
            child.kill()
            child.join()
            here.close()
        if error is not None:
            raise AssertionError(f"on {machine}:\n{error}")
        return result

    def mac(self, machine: str, interface: str = "eth0") -> str:
        """The MAC of an interface of the machine."""
        return self.ip(machine, f"-brief link show dev {interface}").split()[2]

    def unplug(self, machine: str) -> None:
        """Remove the carrier from the machine's eth0."""
        self.ip("switch", f"link set port-{machine} down")

    def plug(self, machine: str) -> None:
        """Restore the carrier of the machine's eth0."""
        self.ip("switch", f"link set port-{machine} up")

    def neighbour(self, machine: str, address: str) -> str:
        """The MAC that the machine has in its cache for an address, or ""."""
        fields = self.ip(machine, f"neigh show {address} dev eth0").split()
        return fields[fields.index("lladdr") + 1] if "lladdr" in fields else ""

    def has(self, machine: str, address: str) -> bool:
        """Whether the machine's kernel has an address."""
        return f" {address}/" in self.ip(machine, "-oneline address show")

    def _make(self) -> None:
        for machine in (*self.machines, "switch"):
            _tool("ip", "netns", "add", self.namespace(machine))
            self.call(machine, _quiet)
            self.ip(machine, "link set lo up")
        self.ip("switch", "link add br0 type bridge mcast_snooping 0")
        self.ip("switch", "link set br0 up")
        for machine in self.machines:
            self.ip(
                "switch",
                f"link add port-{machine} type veth peer name eth0 netns "
                + self.namespace(machine),
            )
            self.ip("switch", f"link set port-{machine} master br0 up")
            self.ip(machine, "link set eth0 up")
            self.ip(machine, f"address add {self.address(machine)}/24 dev eth0")
            self.ip(machine, f"address add {self.address(machine, 6)}/64 dev eth0 nodad")


@functools.cache
def remove_leftovers() -> None:
    """Remove the namespaces and processes left by killed test runs. Runs once per process."""
    for path in NETNS.glob("hgt*"):
        owner = _OWNED.match(path.name)
        if owner is None or OwnerProcess(int(owner[1], 16), int(owner[2], 16)).alive:
            continue
        inside = subprocess.run(
            ["ip", "netns", "pids", path.name], check=False, capture_output=True, text=True
        ).stdout.split()
        for process in inside:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process), signal.SIGKILL)
        subprocess.run(["ip", "netns", "del", path.name], check=False, stderr=subprocess.DEVNULL)


def eventually(condition: Callable[[], object], *, within_s: float = EVENT_TIMEOUT_S) -> None:
    """Poll until a condition is true. Raises AssertionError after `within_s` seconds."""
    until = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < until, f"not within {within_s} s"
        time.sleep(0.005)


def frozen(pid: int) -> bool:
    """Whether all threads of a process are stopped; on a busy machine some run on after SIGSTOP."""
    return all(") T " in stat.read_text() for stat in Path(f"/proc/{pid}/task").glob("*/stat"))


@contextlib.contextmanager
def interrupts(disposition: Any = signal.default_int_handler) -> Iterator[None]:
    """Set the SIGINT disposition that child processes started in this context inherit.

    A shell script starts background jobs with SIGINT ignored, and hamgr keeps that setting. Tests
    that interrupt a command therefore set the disposition explicitly.
    """
    before = signal.signal(signal.SIGINT, disposition)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _tool(*argv: str) -> str:
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}"
    return done.stdout


def _quiet() -> None:
    # Disable duplicate address detection, so that IPv6 addresses are usable immediately.
    for name in ("all", "default"):
        Path(f"/proc/sys/net/ipv6/conf/{name}/accept_dad").write_text("0")


def _enter_and_call(
    pipe: Any, namespace: str, function: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    try:
        with open(f"/run/netns/{namespace}") as file:
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.setns(file.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
        pipe.send((function(*arguments), None))
    except BaseException:
        pipe.send((None, traceback.format_exc()))
    finally:
        sys.stdout.flush()
        os._exit(0)
