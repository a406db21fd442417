#!/usr/bin/python3 -IS
"""The deadman: a separate process that removes this node's VIPs when the lease expires.

It prevents two nodes from holding a VIP when the agent is killed, frozen or deadlocked. It
therefore shares as little as possible with the agent. It runs in its own process (and control
group, under systemd), imports only the standard library, locks its memory, and has a higher
real-time priority.

Input. Standard input is a SOCK_SEQPACKET socket. The first message passes descriptors for a shared
memory page, the agent's lock file and, if present, the cgroup v2 mount. The page is an array of
64-bit fields, each written with one aligned store. Extending the deadline therefore costs the agent
one store and wakes no process. The deadman sleeps until the last deadline that it read, and then
reads it again. The agent sends a message only to arm a group or to shorten the deadline.

Triggers. The deadman acts on all armed groups when the deadline passes, or immediately on SIGTERM,
SIGABRT or a QUIT message. If the agent dies, the deadman still waits for the deadline, and exits
afterwards. While the agent is alive and the deadline has passed, the deadman repeats the removal
with a growing pause, because an agent that resumes after SIGSTOP may finish adding a VIP.

Action. The deadman sends the group's prepared RTM_DELADDR messages, reads the kernel's address
list, and deletes any VIP that remains on its interface under another prefix (rtnetlink(7)). Only
that list counts as proof of removal. It then sends the group's other prepared requests, which
remove routes and rules and set a virtual MAC address down. If a group is still armed when its
services should have stopped, the deadman kills all processes in its control groups (cgroup.kill,
Linux 5.14). It then kills the processes that logind has moved from them to a session. Users decide
how many processes the sessions have, so that search yields to all other work.

The exit status is 0 if all armed VIPs are verified to be gone, 1 if not, and 2 if the deadman could
not start.

Memory. All of the process is locked: 14.7 MiB with Debian's Python 3.11. ENVIRONMENT selects
malloc(3), which can return the 1 to 2 MiB left over from compiling this file, and avoids loading a
locale. OPTIONS isolate the interpreter as -I would, but without ignoring that environment.
"""

import ctypes
import errno
import fcntl
import itertools
import mmap
import os
import resource
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator, Sequence

PRIORITY = 41
"""The SCHED_FIFO priority. It is above the agent's, so that VIP removal takes precedence."""

ENVIRONMENT = {"PYTHONMALLOC": "malloc", "LC_ALL": "C"}
"""The complete environment of the process."""
OPTIONS = ("-s", "-S", "-P")
"""Interpreter options that restrict imports to the standard library."""

PAGE = 32768
"""The size of the shared memory in bytes. It has room for more groups than a plan has."""
DEADLINE = 0
"""Page index of the lease deadline in CLOCK_MONOTONIC nanoseconds. 0 means no lease."""
ACTING = 1
"""Page index of a flag that is 1 during a removal. An agent that disarms waits for 0."""
EXPIRED_AT = 2
"""Page index of the time at which the lease expired, or 0. It survives a deadman restart."""
ARMED = 8
"""Page index of the first per-group flag. The agent writes 1 to arm the group in that slot."""
SLOTS = PAGE // 8 - ARMED


# Message types from the agent. LOAD is followed by LOAD_HEAD, names and netlink messages. CONFIRM
# is followed by a serial number in decimal.
HELLO = b"H"
LOAD = b"L"
POKE = b"P"
CONFIRM = b"C"
QUIT = b"Q"

LOAD_HEAD = struct.Struct("=cHQH")
"""Message type, slot, nanoseconds from the deadline until processes are killed, and the length of
the names. The names are the group and its control groups, separated by null bytes.
"""
LARGEST = 192 * 1024
"""The maximum message size in bytes. It is below the default size of a socket's send buffer."""
DEADMAN_BYTE = 1
"""The byte of the lock file that the deadman locks while it runs. The agent locks byte 0."""

FIRST_PAUSE = 0.02
LONGEST_PAUSE = 1.0
LAST_TRY = 10.0
"""Seconds for which an exiting deadman keeps trying to remove an address."""
ROUNDS = 3
BATCH_SIZE = 64
"""Requests per send(2). The error replies of a batch must fit into the receive buffer."""

MARKS = "/run/hamgr/marks"
"""Has a symbolic link from the last component of a control group to its mark (rule 14.8)."""
SEARCH_ROUNDS = 10
"""Ends a search of the sessions even if they keep creating processes."""
SEARCH_STEP_NS = 1_000_000
"""How long the deadman searches the sessions before it looks for other work."""
SYS_PIDFD_SEND_SIGNAL = 424
"""Some builds of Python lack this call. The number differs only on Alpha and MIPS."""
LIBC = ctypes.CDLL(None, use_errno=True)

RTM_SETLINK = 19
RTM_NEWADDR = 20
RTM_DELADDR = 21
RTM_GETADDR = 22
NLMSG_ERROR = 2
NLMSG_DONE = 3
NLM_F_REQUEST = 0x1
NLM_F_DUMP = 0x300
NLM_F_DUMP_INTR = 0x10
IFA_ADDRESS = 1
IFA_LOCAL = 2
IFLA_AF_SPEC = 26
IFLA_INET_CONF = 1
PROMOTE_SECONDARIES = 20
MCL_CURRENT = 1
MCL_FUTURE = 2
HEADER = struct.Struct("=IHHII")
"""struct nlmsghdr: length, type, flags, sequence, port."""
BODY = struct.Struct("=BBBBI")
"""struct ifaddrmsg: family, prefix length, flags, scope, interface index."""


def each_message(data: bytes) -> list[tuple[int, int, int, bytes]]:
    """Split a run of netlink messages into (type, flags, sequence, whole message)."""
    found = []
    at = 0
    while at + HEADER.size <= len(data):
        length, kind, flags, sequence, _ = HEADER.unpack_from(data, at)
        if length < HEADER.size:
            break
        found.append((kind, flags, sequence, data[at : at + length]))
        at += (length + 3) & ~3
    return found


Place = tuple[bytes, int]
"""A packed address and the index of its interface."""


def place_of(message: bytes) -> Place:
    """Return the address and the interface in an RTM_NEWADDR or RTM_DELADDR message.

    IFA_LOCAL takes precedence, because IFA_ADDRESS is the peer's address on a point-to-point link.
    """
    found: dict[int, bytes] = {}
    at = HEADER.size + BODY.size
    while at + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, at)
        if length < 4:
            break
        found[kind] = message[at + 4 : at + length]
        at += (length + 3) & ~3
    address = found.get(IFA_LOCAL) or found.get(IFA_ADDRESS, b"")
    return address, BODY.unpack_from(message, HEADER.size)[4]


def as_request(kind: int, message: bytes) -> bytes:
    """Return a padded request of this type with the body of `message`.

    The request asks for no acknowledgement, because the address list is read afterwards.
    """
    length = HEADER.unpack_from(message)[0]
    head = HEADER.pack(length, kind, NLM_F_REQUEST, 0, 0)
    return head + message[HEADER.size : length] + bytes(-length % 4)


def copy_removal(message: bytes) -> list[bytes]:
    """Return the requests that remove the address in an RTM_NEWADDR message, and no other.

    The kernel deletes the other addresses of an IPv4 subnet along with the first one, unless
    promote_secondaries is set. That setting is made by netlink, because /proc/sys is read-only.
    """
    family, prefix, _, _, index = BODY.unpack_from(message, HEADER.size)
    deletion = as_request(RTM_DELADDR, message)
    if family != socket.AF_INET or prefix == 32:
        return [deletion]
    setting = struct.pack("=I", 1)
    for kind in (PROMOTE_SECONDARIES, IFLA_INET_CONF, socket.AF_INET, IFLA_AF_SPEC):
        setting = struct.pack("=HH", 4 + len(setting), kind) + setting
    body = struct.pack("=4xi8x", index) + setting
    return [HEADER.pack(HEADER.size + len(body), RTM_SETLINK, NLM_F_REQUEST, 0, 0) + body, deletion]


class AddressSocket:
    """Access to this network namespace's addresses through a pre-opened rtnetlink socket."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self._socket.bind((0, 0))
        self._socket.settimeout(0.5)
        self._sequence = 0

    def withdraw(self, deletions: list[bytes], places: set[Place]) -> set[bytes]:
        """Send the deletions, and return the addresses still in `places`. Raises OSError."""
        found: list[bytes] = []
        if not places:
            return set()
        self.send(deletions)
        for _ in range(ROUNDS):
            found = self._present(places)
            if not found:
                break
            self.send([request for message in found for request in copy_removal(message)])
        return {place_of(message)[0] for message in found}

    def send(self, requests: list[bytes]) -> None:
        """Send requests in batches and discard the error replies. Raises OSError."""
        for start in range(0, len(requests), BATCH_SIZE):
            self._socket.send(b"".join(requests[start : start + BATCH_SIZE]))
            while select.select([self._socket], [], [], 0)[0]:
                self._socket.recv(1)

    def _present(self, places: set[Place]) -> list[bytes]:
        """Return the kernel's RTM_NEWADDR messages for the addresses that are in `places`."""
        self._sequence += 1
        size = HEADER.size + BODY.size
        self._socket.send(
            HEADER.pack(size, RTM_GETADDR, NLM_F_REQUEST | NLM_F_DUMP, self._sequence, 0)
            + BODY.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        )
        found: list[bytes] = []
        while True:
            for kind, flags, sequence, message in each_message(self._socket.recv(1 << 15)):
                if sequence != self._sequence:
                    continue
                if flags & NLM_F_DUMP_INTR or kind == NLMSG_ERROR:
                    raise OSError("the kernel's address list could not be read completely")
                if kind == NLMSG_DONE:
                    return found
                if kind == RTM_NEWADDR and place_of(message) in places:
                    found.append(message)


class GuardedGroup:
    """What the deadman does for one group, as given by a LOAD message."""

    __slots__ = ("after", "deletions", "name", "others", "paths", "places")

    def __init__(self, after: int, names: bytes, requests: bytes) -> None:
        self.after = after
        self.name, *self.paths = names.decode().split("\0")
        messages = [(kind, as_request(kind, whole)) for kind, _, _, whole in each_message(requests)]
        self.deletions = [message for kind, message in messages if kind == RTM_DELADDR]
        self.others = [message for kind, message in messages if kind != RTM_DELADDR]
        self.places = set(map(place_of, self.deletions))


def kill(mount: int, path: str) -> str:
    """Kill all processes in a control group and its descendants.

    Returns the path, an error text, or "" if the control group does not exist.
    """
    try:
        with open(os.open(f"{path}/cgroup.kill", os.O_WRONLY, dir_fd=mount), "w") as control:
            control.write("1")
    except OSError as error:
        return "" if error.errno == errno.ENOENT else f"nothing in {path} ({error.strerror})"
    return path


def signal_marked(paths: Sequence[str], number: int, directory: str = MARKS) -> Iterator[int]:
    """Signal the processes that logind has moved from these control groups to a session.

    Yields the ID of each such process, and 0 for any other, so that the caller can do other work.
    Any user can mark a process, so the mark never counts for the rest of its session. No file that
    is read here waits for a lock on a process's memory.
    """
    marks = {_mark(f"{directory}/{os.path.basename(path)}") for path in paths} - {""}
    seen: set[str] = set()
    for _ in range(SEARCH_ROUNDS if marks else 0):
        known = len(seen)
        for pid in _session_members(paths[0]):
            yield int(pid) if pid not in seen and _signal_if_marked(pid, marks, number) else 0
            seen.add(pid)
        # Otherwise one of the new processes may have forked after its session was listed.
        if len(seen) == known:
            return


def _mark(link: str) -> str:
    return os.readlink(link) if os.path.islink(link) else ""


def _session_members(path: str) -> Iterator[str]:
    """Yield the processes in the sessions of the systemd that manages a control group."""
    root = os.path.dirname(path)
    while root.strip("/") and not os.path.exists(f"{root}/init.scope"):
        root = os.path.dirname(root)
    for user in _entries(f"{root}/user.slice", "user-"):
        for session in _entries(user, "session-"):
            try:
                with open(f"{session}/cgroup.procs", "rb") as members:
                    yield from members.read().decode().split()
            except OSError:  # The session has ended.
                continue


def _entries(directory: str, prefix: str) -> list[str]:
    try:
        return [f"{directory}/{name}" for name in os.listdir(directory) if name.startswith(prefix)]
    except OSError:
        return []


def _signal_if_marked(pid: str, marks: set[str], number: int) -> bool:
    """Use one descriptor for the test and the signal, because the ID may be used again."""
    try:
        process = os.open(f"/proc/{pid}", os.O_RDONLY)
        try:
            with open(os.open("timerslack_ns", os.O_RDONLY, dir_fd=process), "rb") as slack:
                is_marked = slack.read().decode().strip() in marks
            return is_marked and not LIBC.syscall(SYS_PIDFD_SEND_SIGNAL, process, number, None, 0)
        finally:
            os.close(process)
    except OSError:  # The process has ended.
        return False


def _describe_delay(deadline: int, done: int) -> str:
    """Say how long after the deadline a removal ended. A single node's lease never ends."""
    if done < deadline:
        return "lease still valid"
    return f"{(done - deadline) / 1e6:.2f} ms after the deadline" if deadline else "no valid lease"


class Deadman:
    """Watches the deadline, and removes the VIPs of all armed groups when it passes."""

    def __init__(
        self, link: socket.socket, page_fields: "memoryview[int]", kernel: AddressSocket, mount: int
    ) -> None:
        self._link = link
        self._page = page_fields
        self._kernel = kernel
        self._mount = mount
        self._groups: dict[int, GuardedGroup] = {}
        self._buffer = memoryview(bytearray(LARGEST))
        self._killed: dict[int, int] = {}
        self._searched: dict[int, int] = {}
        """For each slot, the last expiry after which the sessions were searched."""
        self._search: Iterator[None] = iter(())
        """The remaining steps of the searches in progress."""
        self._withdrawn: set[int] = set()
        """The slots of the last removal that have not been disarmed or loaded again."""
        self._agent_alive = True
        self._signal = 0
        self._reported: tuple[int, str] = (-1, "")
        self._wakeup, wakeup_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup_writer)

    def handle_signal(self, signal_number: int, _: object) -> None:
        """Signal handler: remove the armed VIPs now and exit. SIGTERM also kills processes."""
        self._signal = signal_number

    def run(self) -> int:
        """Run until the agent is gone or a signal arrives. Return the exit status."""
        pause = FIRST_PAUSE
        give_up = repeat_at = 0
        while True:
            self._receive()
            now = time.monotonic_ns()
            due = bool(self._armed()) and (self._signal or now >= self._page[DEADLINE])
            # Otherwise the armed groups may not have been loaded yet.
            if due or now < self._page[DEADLINE]:
                self._page[EXPIRED_AT] = due and (
                    self._page[DEADLINE] or self._page[EXPIRED_AT] or now
                )
            self._withdrawn.intersection_update(self._armed() if due else ())
            if due and now < repeat_at and self._has_acted():
                # The agent sends a message for each group that it stops, and waits for a removal
                # in progress. Repeating the removal each time would take quadratic time.
                self._sleep((repeat_at - now) / 1e9)
                continue
            remaining, to_kill_s = self._act() if due else ("", 0.0)
            if self._continue_search(bool(due)):
                repeat_at = 0
                continue
            ending = self._signal or not (self._agent_alive or to_kill_s)
            if ending and not remaining and (due or not self._armed()):
                return 0
            if ending and remaining:
                give_up = give_up or time.monotonic_ns() + int(LAST_TRY * 1e9)
                if time.monotonic_ns() >= give_up:
                    return 1
            wait_s = min(pause, to_kill_s or pause)
            repeat_at = time.monotonic_ns() + int(wait_s * 1e9) if due else 0
            self._sleep(wait_s if due else None)
            pause = min(2 * pause, LONGEST_PAUSE) if due else FIRST_PAUSE

    def report(self, *fields: str) -> None:
        """Send tab-separated fields to the agent, or to standard error if that fails.

        In its own unit, the deadman also logs its actions itself, because a frozen agent may be
        killed before it reads them.
        """
        logs = fields[0] in ("acted", "killed") and os.getppid() == 1
        try:
            self._link.send("\t".join(fields).encode())
        except OSError:
            logs = True
        if logs and select.select([], [2], [], 0)[1]:
            try:  # noqa: SIM105 - contextlib would enlarge the locked memory
                os.write(2, f"hamgr deadman: {' '.join(fields)}\n".encode())
            except OSError:  # The journal has gone, and the VIPs must still be guarded.
                pass

    def _armed(self) -> list[int]:
        return [slot for slot in self._groups if self._page[ARMED + slot]]

    def _has_acted(self) -> bool:
        """Return whether the last removal succeeded, and groups have only been disarmed since."""
        return (
            self._agent_alive
            and not self._signal
            and self._reported == (self._page[DEADLINE], "")
            and self._withdrawn.issuperset(self._armed())
        )

    def _receive(self) -> None:
        """Process all pending messages from the agent."""
        while self._agent_alive:
            try:
                message = bytes(self._buffer[: self._link.recv_into(self._buffer)])
            except BlockingIOError:
                return
            except ConnectionError:
                message = b""
            kind = message[:1]
            if kind == LOAD:
                self._load(message)
            elif kind == CONFIRM:
                self.report("seen", message[1:].decode())
            elif kind == QUIT:
                self._signal = signal.SIGUSR1
            elif not kind:
                self._agent_alive = False

    def _load(self, message: bytes) -> None:
        _, slot, after, length = LOAD_HEAD.unpack_from(message)
        body = message[LOAD_HEAD.size :]
        self._groups[slot] = GuardedGroup(after, body[:length], body[length:])
        self._withdrawn.discard(slot)

    def _act(self) -> tuple[str, float]:
        """Remove the VIPs of all armed groups, and kill processes that are overdue.

        Returns a description of the VIPs that remain ("" if none), and the result of `_kill`.
        """
        self._page[ACTING] = 1
        try:
            # To disarm, the agent clears the group's flag, makes a system call, and reads ACTING.
            # This side sets ACTING, makes a system call, and reads the flag. At least one side
            # therefore sees the other's write.
            self._receive()
            slots = self._armed()
            deadline = self._page[DEADLINE]
            remaining = self._withdraw(slots)
            self._withdrawn = set(slots)
            done = time.monotonic_ns()
            to_kill_s = self._kill(slots, done)
        finally:
            self._page[ACTING] = 0
        if slots and self._reported != (deadline, remaining):
            self._reported = (deadline, remaining)
            reason = (
                "on request"
                if self._signal
                else "lease expired"
                if self._agent_alive
                else "lease expired after the agent died"
            )
            self.report(
                "acted",
                ",".join(self._groups[slot].name for slot in slots[:100])
                + (",..." if len(slots) > 100 else ""),
                reason,
                _describe_delay(deadline, done),
                remaining or "removal verified",
            )
        return remaining, to_kill_s

    def _kill(self, slots: list[int], now: int) -> float:
        """Kill overdue groups. Return the seconds until the next one is due, or 0 if none is."""
        ahead = []
        overdue = []
        expired_at = self._page[EXPIRED_AT]
        for slot in slots:
            group = self._groups[slot]
            name = group.name
            after = group.after
            paths = group.paths
            at_once = self._signal == signal.SIGTERM and not self._agent_alive
            if now < expired_at + after and paths and not at_once:
                ahead.append((expired_at + after - now) / 1e9)
            elif self._killed.get(slot) != expired_at and self._signal != signal.SIGUSR1:
                if ended := ", ".join(filter(None, [kill(self._mount, path) for path in paths])):
                    # Kill only once per expiry, because later processes belong to a new lease.
                    self._killed[slot] = expired_at
                    self.report("killed", name, f"{(now - expired_at) / 1e9:.2f} s", ended)
                # systemd removes a control group whose processes have all moved to a session.
                if ended or self._searched.get(slot) != expired_at:
                    self._searched[slot] = expired_at
                    overdue.append(group)
        if overdue:
            search = self._kill_marked(overdue, f"{(now - expired_at) / 1e9:.2f} s")
            self._search = itertools.chain(self._search, search)
        return min(ahead, default=0.0)

    def _kill_marked(self, groups: list[GuardedGroup], delay: str) -> Iterator[None]:
        """Kill, step by step, the processes of these groups that are in login sessions."""
        paths = [f"/proc/self/fd/{self._mount}/{path}" for each in groups for path in each.paths]
        count = 0
        for pid in signal_marked(paths, signal.SIGKILL):
            count += bool(pid)
            yield
        if count:
            names = " or ".join(each.name for each in groups[:100])
            self.report("killed", names, delay, f"{count} processes in login sessions")

    def _continue_search(self, is_due: bool) -> bool:
        """Search the sessions for a short time. Return whether steps may remain."""
        until = time.monotonic_ns() + SEARCH_STEP_NS
        # Under a new lease, a marked process may belong to a new start.
        if is_due and any(time.monotonic_ns() >= until for _ in self._search):
            return True
        self._search = iter(())
        return False

    def _withdraw(self, slots: list[int]) -> str:
        groups = [self._groups[slot] for slot in slots]
        try:
            try:
                remaining = self._kernel.withdraw(
                    [deletion for group in groups for deletion in group.deletions],
                    {place for group in groups for place in group.places},
                )
            finally:
                self._kernel.send([request for group in groups for request in group.others])
        except OSError as error:
            return f"not verified: {error}"
        shown = sorted(remaining)[:10]
        return "still present: " + ", ".join(map(_text, shown)) if remaining else ""

    def _sleep(self, pause: float | None) -> None:
        """Sleep until the deadline, or for `pause` seconds, unless a message or signal arrives.

        If only the deadline has moved, the sleep continues. All other changes come with a message.
        """
        watched: list[socket.socket | int] = [self._wakeup]
        if self._agent_alive:
            watched.append(self._link)
        guards = pause is None and bool(self._armed())
        while True:
            if guards:
                ahead = self._page[DEADLINE] - time.monotonic_ns()
                pause = min(max(ahead, 0) / 1e9, 3600.0)
            ready, _, _ = select.select(watched, [], [], pause)
            if ready or not guards or time.monotonic_ns() >= self._page[DEADLINE]:
                break
        if self._wakeup in ready:
            os.read(self._wakeup, 64)


def _text(address: bytes) -> str:
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)


def take_priority() -> str:
    """Request SCHED_FIFO, and return a description of the resulting scheduling policy.

    RLIMIT_RTTIME is lifted first, because it would let the kernel kill a busy real-time process
    (getrlimit(2)). If it cannot be lifted, the priority is not requested.
    """
    try:
        resource.setrlimit(resource.RLIMIT_RTTIME, (resource.RLIM_INFINITY,) * 2)
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(PRIORITY))
    except (OSError, ValueError) as error:
        return f"ordinary ({error})"
    return f"SCHED_FIFO {PRIORITY}"


def lock_memory() -> str:
    """Lock all current and future pages (mlockall(2)). Return a description of the result."""
    LIBC.malloc_trim(0)
    if LIBC.mlockall(MCL_CURRENT | MCL_FUTURE):
        return f"not locked ({os.strerror(ctypes.get_errno())})"
    return "locked"


def begin(link: socket.socket) -> Deadman:
    """Receive the shared page and the lock from the agent. Raises OSError."""
    link.settimeout(5)
    message, descriptors, _, _ = socket.recv_fds(link, 64, 3)
    if message != HELLO or len(descriptors) < 2:
        raise OSError("the first message on standard input is not from a hamgr agent")
    page, lock, *mount = descriptors
    fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, DEADMAN_BYTE)
    page_fields = memoryview(mmap.mmap(page, PAGE)).cast("q")
    page_fields[ACTING] = 0
    link.setblocking(False)
    return Deadman(link, page_fields, AddressSocket(), mount[0] if mount else -1)


def main() -> int:
    """Run the deadman for the agent that is connected to standard input."""
    for ignored in (signal.SIGINT, signal.SIGHUP, signal.SIGPIPE):
        signal.signal(ignored, signal.SIG_IGN)
    link = socket.socket(fileno=0)
    try:
        deadman = begin(link)
    except OSError as error:
        os.write(2, f"hamgr deadman: cannot start: {error}\n".encode())
        return 2
    for signal_number in (signal.SIGTERM, signal.SIGABRT, signal.SIGUSR1):
        signal.signal(signal_number, deadman.handle_signal)
    namespace = os.stat("/proc/self/ns/net").st_ino
    deadman.report("ready", str(os.getpid()), str(namespace), take_priority(), lock_memory())
    return deadman.run()


if __name__ == "__main__":
    sys.exit(main())
