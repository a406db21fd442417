"""The agent's side of the deadman (hamgr.deadman): starting, updating and supervising it.

If hamgr-deadman.socket is listening, systemd starts the deadman in its own control group, where it
survives anything that kills the agent's unit. Otherwise the agent starts it as a child. In both
cases its standard input is a socket to the agent. The agent owns the shared memory page, so a
replacement deadman finds the current deadline and armed groups. Replacing one that hangs takes
seconds, so the agent itself kills the services that the deadman has not killed in time.
"""

import asyncio
import logging
import mmap
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from hamgr import deadman
from hamgr.adapters.process import cgroup, marks, syscalls
from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.model.events import DeadlineSet
from hamgr.model.types import SECOND, Duration, GroupName, Instant
from hamgr.ports import Post

READY_WITHIN_S = 5.0
FIRST_READY_WITHIN_S = 40.0
"""The limit when the agent starts. The machine may be busy booting, and no VIP is unguarded yet."""
_REPORT_SIZE = 64 * 1024
_SO_SNDBUFFORCE = 32
_SEND_BUFFER_SIZE = 4 << 20
"""Holds the messages for thousands of groups, so that the agent need not wait for the deadman."""

logger = logging.getLogger("hamgr.deadman")


@dataclass(frozen=True, kw_only=True)
class RunningDeadman:
    """A deadman process that has reported that it is ready."""

    link: socket.socket
    pidfd: int
    process: int
    home: str
    scheduling: str
    memory: str
    child: subprocess.Popen[bytes] | None

    async def end(self, within_s: float) -> None:
        """Wait up to `within_s` seconds for the process to exit, then kill it. Reap a child."""
        gone = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_reader(self.pidfd, gone.set)
        try:
            async with asyncio.timeout(within_s):
                await gone.wait()
        except TimeoutError:
            self.kill()
            await gone.wait()
        finally:
            loop.remove_reader(self.pidfd)
        if self.child:
            self.child.wait()

    def has_unread_message(self) -> bool:
        """Return whether a message from the process, or the end of its socket, awaits reading."""
        readable = select.poll()
        readable.register(self.link, select.POLLIN)
        return bool(readable.poll(0))

    def kill(self) -> None:
        """Kill the process through its pidfd, which is safe against process id reuse."""
        with suppress(ProcessLookupError):
            syscalls.pidfd_send_signal(self.pidfd, signal.SIGKILL)

    def release(self) -> None:
        """Close the pidfd and the socket after the process has exited."""
        os.close(self.pidfd)
        self.link.close()


async def launch(path: Path, shared: Sequence[int], within_s: float) -> RunningDeadman:
    """Start a deadman and wait until it is ready. Raises OSError if that fails.

    `path` is the socket of hamgr-deadman.socket. If it is unusable, a child process is started
    instead. `shared` holds the file descriptors for the first message (see hamgr.deadman).
    """
    if path.is_socket():  # noqa: ASYNC240 - one stat in /run
        try:
            return await _from_unit(path, shared, within_s)
        except OSError as error:
            logger.warning(
                "cannot start the deadman through %s (%s); it will run in the agent's control "
                "group and be killed together with it; check hamgr-deadman.socket",
                path,
                error,
            )
    return await _as_child(shared, within_s)


async def _from_unit(path: Path, shared: Sequence[int], within_s: float) -> RunningDeadman:
    """Connect to the socket unit, which makes systemd start one deadman per connection."""
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        link.setblocking(False)
        await asyncio.get_running_loop().sock_connect(link, str(path))
        return await _handshake(link, shared, "own unit", None, within_s)
    except OSError:
        link.close()
        raise


async def _as_child(shared: Sequence[int], within_s: float) -> RunningDeadman:
    link, child = _spawn()
    try:
        return await _handshake(link, shared, "child", child, within_s)
    except OSError:
        link.close()
        child.kill()
        child.wait()
        raise


async def _handshake(
    link: socket.socket,
    shared: Sequence[int],
    home: str,
    child: subprocess.Popen[bytes] | None,
    within_s: float,
) -> RunningDeadman:
    with suppress(PermissionError):
        link.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_SIZE)
    socket.send_fds(link, [deadman.HELLO], list(shared))
    try:
        async with asyncio.timeout(within_s):
            answer = await asyncio.get_running_loop().sock_recv(link, _REPORT_SIZE)
    except TimeoutError:
        raise OSError(f"the process was not ready within {within_s:g} s") from None
    if not answer:
        raise OSError("the process exited before it was ready; see its log for the reason")
    _, process, namespace, scheduling, memory = answer.decode().split("\t")
    if int(namespace) != os.stat("/proc/self/ns/net").st_ino:
        raise OSError("it runs in another network namespace and cannot remove this node's VIPs")
    return RunningDeadman(
        link=link,
        pidfd=syscalls.pidfd_open(int(process)),
        process=int(process),
        home=home,
        child=child,
        scheduling=scheduling,
        memory=memory,
    )


def _spawn() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start a child in its own session. It inherits only one end of a socket pair."""
    link, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link.setblocking(False)
    try:
        with child_end:
            child = subprocess.Popen(
                [sys.executable, *deadman.OPTIONS, deadman.__file__],
                stdin=child_end.fileno(),
                stdout=subprocess.DEVNULL,
                env=deadman.ENVIRONMENT,
                cwd="/",
                start_new_session=True,
            )
    except OSError:
        link.close()
        raise
    return link, child


SOCKET_NAME = "deadman.sock"
"""The socket in the run directory on which hamgr-deadman.socket listens."""
ANSWERS_WITHIN_S = 5.0
"""A deadman that does not answer within this time is killed and replaced."""
DISARMS_WITHIN_S = 0.05
"""Removing VIPs takes under 1 ms. A deadman that needs this long is stopped or starved."""
RETRY_S = 1.0
PING = -1
"""The serial number of a confirmation request that only checks liveness."""


class DeadmanState(Struct, frozen=True, kw_only=True):
    """The state of the deadman, for `hamgr status`."""

    alive: bool
    process: int = 0
    home: str = ""
    """Where it runs: "own unit" if it survives the agent's unit, or "child" if systemd may kill it
    together with the agent. In that case, the cleanup removes the VIPs instead.
    """
    scheduling: str = ""
    memory: str = ""
    deaths: int = 0
    acts: int = 0
    last_act: str = ""


class KillRule(NamedTuple):
    """When the deadman kills the processes of a group, and where it finds them."""

    after: Duration = 0
    """Nanoseconds after the lease deadline."""
    control_groups: tuple[str, ...] = ()
    """Paths relative to the cgroup v2 mount point."""


def agent_kill_delay(after: Duration) -> Duration:
    """Return when the agent kills a group that the deadman should have killed `after` the expiry.

    `after` is 90% of `stop_within`, and the result is 95% (protocol rule 14.3).
    """
    return after * 95 // 90


class DeadmanProcess:
    """Controls this agent's deadman process. Implements the Deadman port."""

    def __init__(
        self,
        groups: Sequence[GroupName],
        post: Post,
        *,
        run_dir: Path,
        lock_fd: int,
        on_death: Callable[[str], None] = lambda reason: None,
        kill_rule: Callable[[GroupName], KillRule] = lambda group: KillRule(),
    ) -> None:
        """Create the shared page. `lock_fd` is the run directory's lock file (RunLock.fileno).

        `on_death` is called in the event loop, with a message, as soon as the deadman dies. A
        replacement is then started. `kill_rule` is called whenever a group is armed.
        """
        self._slots: dict[GroupName, int] = {}
        self._messages: dict[GroupName, tuple[bytes, ...]] = {}
        self._loads: dict[GroupName, bytes] = {}
        self._kill_rule = kill_rule
        self._post = post
        self._on_death = on_death
        self._run_dir = run_dir
        page = syscalls.memfd_create("hamgr-deadman")
        os.ftruncate(page, deadman.PAGE)
        self._page = memoryview(mmap.mmap(page, deadman.PAGE)).cast("q")
        mount = cgroup.mount_point()
        self._mount = None if mount is None else os.open(mount, os.O_DIRECTORY | os.O_CLOEXEC)
        self._shared = (page, lock_fd, *(() if self._mount is None else (self._mount,)))
        self._kills: dict[GroupName, asyncio.Task[None]] = {}
        """The agent's own pending kills. There are none while the lease is valid."""
        self._unconfirmed: dict[int, float] = {}
        self._running: RunningDeadman | None = None
        self.configure(groups)
        self._dead: RunningDeadman | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self.checking = PeriodicTask(ANSWERS_WITHIN_S / 2, self._check)
        self._died = asyncio.Event()
        self._closing = False
        self._deaths = self._acts = 0
        self._last_act = ""

    def configure(self, groups: Sequence[GroupName]) -> None:
        """Set the groups to guard. Removed groups must have been disarmed.

        Raises ValueError if there are more groups than the shared page can hold.
        """
        if len(groups) > deadman.SLOTS:
            raise ValueError(f"at most {deadman.SLOTS} groups, not {len(groups)}")
        for gone in self._slots.keys() - set(groups):
            self._slots.pop(gone)
            self._loads.pop(gone, None)
            self._messages.pop(gone, None)
        taken = set(self._slots.values())
        free = (slot for slot in range(deadman.SLOTS) if slot not in taken)
        for group in groups:
            if group not in self._slots:
                self._slots[group] = next(free)
        for group in self._messages:
            self._load(group)

    async def start(self) -> None:
        """Start the deadman, wait until it is ready, and replace it whenever it dies.

        Does nothing if it has already been started. Raises OSError if it cannot start.
        """
        if self._supervisor is None:
            await self._begin(FIRST_READY_WITHIN_S)
            self._supervisor = asyncio.create_task(self._supervise(), name="deadman supervisor")
            self.checking.start()

    @property
    def alive(self) -> bool:
        """Whether a deadman process is running."""
        return self._running is not None

    @property
    def facts(self) -> DeadmanState:
        """The current state of the deadman."""
        past = DeadmanState(
            alive=False, deaths=self._deaths, acts=self._acts, last_act=self._last_act
        )
        now = self._running
        return (
            past
            if now is None
            else DeadmanState(
                alive=True,
                process=now.process,
                home=now.home,
                scheduling=now.scheduling,
                memory=now.memory,
                deaths=past.deaths,
                acts=past.acts,
                last_act=past.last_act,
            )
        )

    def load(self, group: GroupName, messages: tuple[bytes, ...]) -> None:
        """Replace the netlink requests that undo a group. They are in effect on return.

        Raises ValueError if they exceed the message size limit.
        """
        self._messages[group] = messages
        self._load(group)

    def set_deadline(self, deadline: Instant, serial: int, confirm: bool) -> None:
        """Publish the lease deadline. With `confirm`, post DeadlineSet once the deadman has it.

        Normally this is one write to shared memory. An earlier deadline also wakes the deadman,
        which may be sleeping until the old one. If the deadman dies, its replacement sends the
        confirmation.
        """
        previous = self._page[deadman.DEADLINE]
        now = time.monotonic_ns()
        if deadline > now:
            self._cancel_kills(*self._kills)
        elif previous:
            self._note_expiry(deadline or min(previous, now))
        self._page[deadman.DEADLINE] = deadline
        if confirm:
            self._request_confirmation(serial)
        elif deadline < previous:
            self._send(deadman.POKE)

    def arm(self, group: GroupName) -> None:
        """Make the deadman remove this group's VIPs, and kill its processes, after the deadline."""
        self._load(group)
        self._page[deadman.ARMED + self._slots[group]] = 1
        self._send(deadman.POKE)

    def disarm(self, group: GroupName) -> None:
        """Stop guarding a group. A VIP removal that is in progress has finished on return."""
        self._page[deadman.ARMED + self._slots[group]] = 0
        self._cancel_kills(group)
        self._send(deadman.POKE)
        deadline = time.monotonic() + DISARMS_WITHIN_S
        while self._running and self._page[deadman.ACTING]:
            if time.monotonic() > deadline:
                self._running.kill()
                return
            time.sleep(0.0002)

    def armed(self) -> frozenset[GroupName]:
        """Return the groups that are armed."""
        return frozenset(
            group for group, slot in self._slots.items() if self._page[deadman.ARMED + slot]
        )

    async def close(self) -> None:
        """Stop the deadman. It first removes the VIPs of all groups that are still armed."""
        self.checking.stop()
        self._cancel_kills(*self._kills)
        if self._supervisor:
            self._supervisor.cancel()
            with suppress(asyncio.CancelledError):
                await self._supervisor
            self._supervisor = None
        self._closing = True
        self._send(deadman.QUIT)
        running = self._running
        if running:
            await running.end(deadman.LAST_TRY)
            while self._running:
                self._receive(running)
            running.release()

    def _note_expiry(self, expired_at: Instant) -> None:
        """Make sure that the armed groups are killed in time, even if the deadman hangs."""
        # The deadline is about to become 0. The replacement of a deadman that has not seen it
        # would otherwise count from its own start, and kill after the successor has started.
        self._page[deadman.EXPIRED_AT] = expired_at
        for group in self.armed() - self._kills.keys():
            rule = self._kill_rule(group)
            if rule.control_groups and self._mount is not None:
                kill = self._kill_overdue(group, rule, self._mount, expired_at)
                self._kills[group] = asyncio.create_task(kill)

    async def _kill_overdue(
        self, group: GroupName, rule: KillRule, mount: int, expired_at: Instant
    ) -> None:
        due = expired_at + agent_kill_delay(rule.after)
        await asyncio.sleep((due - time.monotonic_ns()) / SECOND)
        results = [deadman.kill(mount, path) for path in rule.control_groups]
        if killed := ", ".join(filter(None, results)):
            logger.warning(
                "group %s did not stop in time and the deadman is late, so the agent killed %s",
                group,
                killed,
            )
        await marks.kill([f"/proc/self/fd/{mount}/{path}" for path in rule.control_groups])

    def _cancel_kills(self, *groups: GroupName) -> None:
        for group in groups:
            if kill := self._kills.pop(group, None):
                kill.cancel()

    def _load(self, group: GroupName) -> None:
        """Send a group's VIPs and kill rule to the deadman if they have changed."""
        after, control_groups = self._kill_rule(group)
        names = "\0".join((group, *control_groups)).encode()
        load = deadman.LOAD_HEAD.pack(deadman.LOAD, self._slots[group], after, len(names)) + (
            names + b"".join(self._messages.get(group, ()))
        )
        if len(load) > deadman.LARGEST:
            raise ValueError(f"group {group} has more VIPs than the deadman can guard")
        if load != self._loads.get(group):
            self._loads[group] = load
            self._send(load)

    async def _supervise(self) -> None:
        """Replace the deadman whenever it dies."""
        while True:
            await self._died.wait()
            try:
                await self._reap()
                await self._begin(READY_WITHIN_S)
            except OSError as error:
                logger.error("cannot start the deadman, retrying: %s", error)
                await asyncio.sleep(RETRY_S)

    def _check(self) -> None:
        """Kill the deadman if it has stopped answering, and otherwise ping it."""
        oldest = min(self._unconfirmed.values(), default=time.monotonic())
        is_overdue = time.monotonic() - oldest > ANSWERS_WITHIN_S
        # If the agent itself was delayed, the answers are waiting to be read.
        if is_overdue and self._running and not self._running.has_unread_message():
            logger.error(
                "the deadman (process %d) does not answer; replacing it", self._running.process
            )
            self._running.kill()
        elif self._running:
            self._request_confirmation(PING)

    def _request_confirmation(self, serial: int) -> None:
        self._unconfirmed.setdefault(serial, time.monotonic())
        self._send(deadman.CONFIRM + str(serial).encode())

    async def _begin(self, within_s: float) -> None:
        """Start a deadman and send it the current state. Raises OSError."""
        running = await launch(self._run_dir / SOCKET_NAME, self._shared, within_s)
        self._running = running
        self._died.clear()
        asyncio.get_running_loop().add_reader(running.link, self._receive, running)
        for load in self._loads.values():
            self._send(load)
        self._send(deadman.POKE)
        serials = list(self._unconfirmed)
        self._unconfirmed.clear()
        for serial in serials:
            self._request_confirmation(serial)
        logger.info(
            "the deadman is ready: process %d, %s, %s, memory %s",
            running.process,
            running.home,
            running.scheduling,
            running.memory,
        )

    def _receive(self, running: RunningDeadman) -> None:
        try:
            message = running.link.recv(_REPORT_SIZE)
        except BlockingIOError:
            return
        except ConnectionError:
            message = b""
        kind, *facts = message.decode().split("\t")
        if kind == "seen":
            self._unconfirmed.pop(int(facts[0]), None)
            if int(facts[0]) != PING:
                self._post(DeadlineSet(serial=int(facts[0])))
        elif kind == "acted":
            self._acts += 1
            groups, cause, delay, result = facts
            self._last_act = f"{groups} ({cause}, {delay}): {result}"
            logger.warning("the deadman removed the VIPs of group %s", self._last_act)
        elif kind == "killed":
            self._cancel_kills(facts[0])  # A second kill could end the stop action's next attempt.
            logger.warning(
                "group %s was still running %s after its lease expired, so the deadman killed %s",
                *facts,
            )
        elif not message:
            self._lost(running)

    def _lost(self, running: RunningDeadman) -> None:
        asyncio.get_running_loop().remove_reader(running.link)
        self._running = None
        if self._closing:
            return
        self._dead = running
        self._deaths += 1
        reason = f"the deadman (process {running.process}) died; starting a new one"
        logger.error("%s", reason)
        self._on_death(reason)
        self._died.set()

    async def _reap(self) -> None:
        """Wait until the dead process has released the lock that its replacement needs."""
        dead, self._dead = self._dead, None
        if dead:
            await dead.end(0)
            dead.release()

    def _send(self, message: bytes) -> None:
        if self._running is None:
            return
        link = self._running.link
        try:
            try:
                link.send(message)
            except BlockingIOError:
                writable = select.poll()
                writable.register(link, select.POLLOUT)
                writable.poll(DISARMS_WITHIN_S * 1000)
                link.send(message)
        except BlockingIOError:
            # It does not read its messages, so it is hung. Its replacement gets the full state.
            self._running.kill()
        except ConnectionError:
            logger.debug("the deadman has closed its socket; its exit will be handled next")
