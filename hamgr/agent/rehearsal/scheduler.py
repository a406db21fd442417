"""Decides when this node rehearses, and which results it reports (rule 36.7).

A rehearsal costs up to a second of CPU time, so it is rare. In between, the agent only looks at the
free space and at the files that the last rehearsal has named, and rehearses early if they change.
"""

import asyncio
import logging
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from msgspec import DecodeError, json

from hamgr.adapters.process.modules import run_module
from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.agent.disk_forecast import filling_disks
from hamgr.agent.rehearsal import program
from hamgr.agent.rehearsal.program import RehearsalOrder, RehearsalOutcome
from hamgr.files import reserve_space
from hamgr.model.events import RehearsalChanged
from hamgr.model.types import GroupName, NodeName
from hamgr.ports import AGENT_SUBJECT, Post, Rehearsal

log = logging.getLogger(__name__)

POLL_S = 5.0
INTERVAL_S = 300.0
INTERVAL_AFTER_FAILURE_S = 60.0
PAUSE_S = 15.0
"""The shortest time before a rehearsal for a changed file, which may be changing all the time."""
TIMEOUT_S = 300.0

# How many rehearsals in a row must fail. A package upgrade removes files for a moment.
FAILURES_MIN = 2
TIMEOUTS_MIN = 5

NICENESS = 10
RESERVE_BYTES = 2 << 20
FREE_BYTES_MIN = 16 << 20
"""A file system with less, and with less than 5% of its size, is full."""
_ANSWER_BYTES_MAX = 4 << 20


class RehearsalResults:
    """Turns a series of outcomes into errors that do not flap."""

    def __init__(self) -> None:
        self.reported: dict[str, RehearsalOutcome] = {}
        self._failures: dict[str, int] = {}
        self.is_settled = True
        """False while an error is not reported yet, because it needs another rehearsal."""

    def add(self, outcomes: Mapping[str, RehearsalOutcome]) -> None:
        """Take a rehearsal's outcomes. A timeout neither ends nor replaces a reported error."""
        before, self.reported = self.reported, {}
        self.is_settled = True
        self._failures = {
            subject: self._failures.get(subject, 0) + 1
            for subject, outcome in outcomes.items()
            if outcome.start_error or outcome.promotion_error
        }
        for subject, outcome in outcomes.items():
            known = before.get(subject, RehearsalOutcome())
            is_known = bool(known.start_error or known.promotion_error)
            needed = TIMEOUTS_MIN if outcome.is_late else FAILURES_MIN
            is_doubtful = 0 < self._failures.get(subject, 0) < needed
            self.reported[subject] = (
                known if is_doubtful or (outcome.is_late and is_known) else outcome
            )
            self.is_settled &= not is_doubtful


class RehearsalScheduler:
    """Runs the rehearsals of one agent, and keeps the reserve of its run directory."""

    def __init__(
        self,
        node: NodeName,
        run_dir: Path,
        post: Post,
        request: Callable[[], str],
        run: Callable[[RehearsalOrder], Awaitable[dict[str, RehearsalOutcome]]] | None = None,
    ) -> None:
        """`request` returns the value of this node's attribute REHEARSAL_ATTRIBUTE."""
        self._node = node
        self._run_dir = run_dir
        self._post = post
        self._request = request
        self._run = run or _run_program
        self._text = ""
        self._groups: tuple[GroupName, ...] = ()
        self._results = RehearsalResults()
        self._answered = ""
        self._rehearsed_text = ""
        self._rehearsed_at = 0.0
        self._rehearsed_files: dict[str, str] = {}
        """The signatures that the last rehearsal has seen. This is replaced, and never changed."""
        self._files: dict[str, str] = {}
        self.full_file_systems: tuple[str, ...] = ()
        """Like `_files`, this is replaced by the thread."""
        self.filling_disks: dict[str, int] = {}
        self._posted = RehearsalChanged()
        self._polling = PeriodicTask(POLL_S, self.poll)
        self._thread: threading.Thread | None = None
        self._task: asyncio.Task[None] | None = None

    def configure(self, text: str, groups: tuple[GroupName, ...]) -> None:
        """Use a configuration, in which this node has services or jobs in `groups`."""
        self._text = text
        self._groups = groups

    def start(self) -> None:
        """Begin to poll. The first rehearsal waits, so that it does not delay the agent's start."""
        reserve_space(self._run_dir, RESERVE_BYTES)
        self._rehearsed_at = time.monotonic()
        self._polling.start()

    def close(self) -> None:
        """Stop polling, and kill a running rehearsal."""
        self._polling.stop()
        if self._task is not None:
            self._task.cancel()

    def result(self) -> Rehearsal:
        """Return what this node reports."""
        reported = self._results.reported.items()
        return Rehearsal(
            start_errors={k: each.start_error for k, each in reported if each.start_error},
            promotion_errors={k: v.promotion_error for k, v in reported if v.promotion_error},
            versions={subject: each.version for subject, each in reported if each.version},
            request=self._answered,
        )

    def poll(self) -> None:
        """Look at the files and the free space, and begin a rehearsal if one is due."""
        # A daemon thread, because a hung disk must not keep the agent from exiting.
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._observe, name="rehearsal", daemon=True)
            self._thread.start()
        self._publish()
        if self._task is None or self._task.done():
            # An overloaded node might never finish at a low priority.
            is_urgent = self._request() not in ("", self._answered)
            if not self._results.is_settled:
                is_urgent = time.monotonic() >= self._rehearsed_at + POLL_S
            if is_urgent or self._is_due():
                self._task = asyncio.create_task(self._rehearse(0 if is_urgent else NICENESS))

    def _observe(self) -> None:
        self.filling_disks = filling_disks(self._run_dir)
        paths = (str(self._run_dir), "/tmp", "/var/log")
        self.full_file_systems = tuple(filter(_is_full, paths))
        if str(self._run_dir) not in self.full_file_systems:  # A start may need what was released.
            reserve_space(self._run_dir, RESERVE_BYTES)
        self._files = {path: program.signature(path) for path in self._rehearsed_files}

    def _is_due(self) -> bool:
        result = self.result()
        age_s = time.monotonic() - self._rehearsed_at
        if not (self._results.is_settled and (self._groups or self._results.reported)):
            return False
        files = self._rehearsed_files
        if self._text != self._rehearsed_text or any(
            files.get(path, signature) != signature for path, signature in self._files.items()
        ):
            return age_s >= PAUSE_S
        has_failed = result.start_errors or result.promotion_errors
        return age_s >= (INTERVAL_AFTER_FAILURE_S if has_failed else INTERVAL_S)

    async def _rehearse(self, niceness: int) -> None:
        # A file that changes during the rehearsal must cause another one.
        text = self._text
        request = self._request()
        files = self._files
        before = self.result()
        order = RehearsalOrder(self._node, text, str(self._run_dir / "rehearsal"), niceness)
        try:
            outcomes = await self._run(order)
        except OSError as error:
            late = RehearsalOutcome(f"the rehearsal did not finish: {error}", is_late=True)
            outcomes = dict.fromkeys((AGENT_SUBJECT, *self._results.reported), late)
        self._results.add(outcomes)
        seen = {path: each for outcome in outcomes.values() for path, each in outcome.files.items()}
        # A failed rehearsal may end before it names the file whose return would repair it.
        self._rehearsed_files = seen | files if text == self._rehearsed_text else seen
        self._rehearsed_text = text
        self._rehearsed_at = time.monotonic()
        if self._results.is_settled:
            self._answered = request
        _log_changes(before, self.result())
        self._publish()

    def _publish(self) -> None:
        result = self.result()
        subjects = (*result.start_errors, *result.promotion_errors)
        failed = {subject.partition("/")[0] for subject in subjects if subject != AGENT_SUBJECT}
        is_full = str(self._run_dir) in self.full_file_systems
        event = RehearsalChanged(failed=tuple(g for g in self._groups if is_full or g in failed))
        if event != self._posted:
            self._posted = event
            self._post(event)


def _log_changes(before: Rehearsal, after: Rehearsal) -> None:
    old, new = (each.promotion_errors | each.start_errors for each in (before, after))
    for subject in sorted(new.keys() - old.keys()):
        log.warning("%s: the rehearsal has failed: %s", subject, new[subject])
    for subject in sorted(old.keys() - new.keys()):
        log.info("%s: the rehearsal no longer fails", subject)


def _is_full(path: str) -> bool:
    with suppress(OSError):
        space = os.statvfs(path)
        lacks_blocks = space.f_bavail < min(FREE_BYTES_MIN / space.f_frsize, space.f_blocks / 20)
        return lacks_blocks or space.f_favail < min(100, space.f_files)
    return False


async def _run_program(order: RehearsalOrder) -> dict[str, RehearsalOutcome]:
    """Run a rehearsal. Raises OSError."""
    ours, theirs = socket.socketpair()
    with theirs:
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=_ANSWER_BYTES_MAX)
        with closing(writer):
            writer.write(json.encode(order) + b"\n")
            result = await run_module(program.__name__, timeout_s=TIMEOUT_S, stdin_socket=theirs)
            if not result.ok:
                raise OSError(result.reason)
            theirs.shutdown(socket.SHUT_WR)
            try:
                return json.decode(await reader.read(), type=dict[str, RehearsalOutcome])
            except DecodeError as error:
                raise OSError(error) from None
