"""Delivers notices to each receiver in order, with retries.

Every attempt runs in its own process. That gives it a time limit, and keeps Apprise's plugins
out of the web process's memory.
"""

import asyncio
import contextlib
import hashlib
import logging
import math
import os
import re
import signal
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple, NoReturn

import msgspec

from hamgr.adapters.process.progress import SAMPLE_S, CommandLimit
from hamgr.config.monitoring import AlertSettings
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND
from hamgr.web.monitoring.alerts.notices import Notice, digest
from hamgr.web.monitoring.integration import IntegrationError, read_credential

log = logging.getLogger(__name__)

ATTEMPT_TIMEOUT_S = 60.0
"""The time without progress. An attempt that waits for a CPU may already have been delivered."""
RETRY = RetryPolicy(2 * SECOND, 120 * SECOND)
GIVE_UP_S = 3600.0
QUEUE_MAX = 1000
FAILING_AFTER_S = 30.0
"""How long all attempts must fail before a receiver counts as unreachable from this node."""
FAILURE_MEMORY_S = 600.0
"""How long a receiver counts as unreachable after the last attempt."""
TEST_INTERVAL_S = 30.0
"""The pause between the attempts of a node that has no other notice for an unreachable receiver."""
DIGEST_MAX = 1700
"""The characters of a digest's text. Chat services accept as few as 2,000 in a message."""
_APPRISE = """
import gc, os, sys
gc.disable()
from apprise.cli import main
try:
    main()
except SystemExit as end:
    sys.stdout.flush()
    os._exit(end.code or 0)
"""
"""Garbage collection and the interpreter's shutdown would only prolong the short process."""
_APPRISE_TYPES = {"info": "info", "warning": "warning", "critical": "failure"}


class Receiver(NamedTuple):
    """A destination of notices."""

    name: str
    """Describes the receiver without its secrets."""
    send: Callable[[Notice], Awaitable[str]]
    """Makes one attempt, and returns the error or ""."""
    takes_digests: bool = False
    """People read the messages, so notices that wait together are sent as one."""
    fingerprint: str = ""
    """Changes with the destination. Other nodes and local users can read it."""


def _fingerprint(destination: str) -> str:
    """Passwords are left out, because guesses could be tested against the result."""
    public = re.sub(r"(?i)(?<=://)[^/?]*@|[?&]pass\w*=[^&]*", "", destination)
    return hashlib.sha256(public.encode()).hexdigest()[:6]


def receivers(settings: AlertSettings, slowness: float = 1.0) -> list[Receiver]:
    """Return the receivers, given the `slowness` of the timing. Raises IntegrationError."""
    found = []
    limit_s = ATTEMPT_TIMEOUT_S * slowness
    if settings.command is not None:
        program = settings.command[0]
        send = partial(_run_command, settings.command, limit_s)
        found.append(Receiver(program, send, fingerprint=_fingerprint(" ".join(settings.command))))
    if settings.urls_file:
        if find_spec("apprise") is None:
            raise IntegrationError(
                "apprise is not installed", "install hamgr with the extra [alerts]"
            )
        lines = read_credential(settings.urls_file).splitlines()
        for number, url in enumerate(map(str.strip, lines), 1):
            if url and not url.startswith("#"):
                name = f"line {number} of {settings.urls_file}"
                send = partial(_run_apprise, url, limit_s)
                found.append(
                    Receiver(name, send, takes_digests=True, fingerprint=_fingerprint(url))
                )
        if not found:
            raise IntegrationError(
                f"{settings.urls_file} has no URL", "add one, and run `systemctl restart hamgr-web`"
            )
    return found


class _Queued(NamedTuple):
    notice: Notice
    on_delivery: Callable[[], None]
    is_current: Callable[[], bool]
    series: object
    deadline: float


class Outbox:
    """The notices that wait for one receiver. A failing receiver delays no other."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._queue: deque[_Queued] = deque()
        self._has_work = asyncio.Event()
        self._failing_since = self._failed_at = -math.inf
        self.failures = 0
        """The number of failed attempts."""

    @property
    def is_idle(self) -> bool:
        """Whether no notice is queued or being delivered."""
        return not self._has_work.is_set()

    def is_failing(self, now_s: float) -> bool:
        """Return whether the receiver counts as unreachable at the monotonic time `now_s`."""
        is_recent = now_s - self._failed_at < FAILURE_MEMORY_S
        return is_recent and self._failed_at - self._failing_since >= FAILING_AFTER_S

    def put(
        self,
        notice: Notice,
        on_delivery: Callable[[], None],
        is_current: Callable[[], bool] = lambda: True,
        series: object = None,
    ) -> None:
        """Queue a notice, which is discarded once `is_current` returns False.

        Consecutive notices of the same `series` are current if the first of them is.
        If the queue is full, its oldest notice is dropped.
        """
        if len(self._queue) >= QUEUE_MAX:
            self._log_dropped(self._queue.popleft().notice)
        deadline = time.monotonic() + GIVE_UP_S
        self._queue.append(_Queued(notice, on_delivery, is_current, series, deadline))
        self._has_work.set()

    def test_if_failing(self, notice: Notice, now_s: float) -> None:
        """Queue a single attempt if one is due. Only a delivery shows that a failure has ended."""
        if self.is_idle and self.is_failing(now_s) and now_s >= self._failed_at + TEST_INTERVAL_S:
            self._queue.append(_Queued(notice, lambda: None, lambda: True, None, deadline=0))
            self._has_work.set()

    async def run(self) -> NoReturn:
        """Deliver until cancelled."""
        while True:
            await self._has_work.wait()
            while self._queue:
                await self._deliver(self._queue.popleft())
            self._has_work.clear()

    async def _deliver(self, queued: _Queued) -> None:
        notice = queued.notice
        failures = 0
        name = self._receiver.name
        while queued.is_current():
            started = time.monotonic()
            # The receiver may have refused a digest for its length.
            batch = [queued] if failures else self._with_following(queued)
            if not (error := await self._receiver.send(digest([each.notice for each in batch]))):
                self._failed_at = -math.inf
                for each in batch:
                    log.info("sent %s (%s) to %s", each.notice.key, each.notice.state, name)
                    each.on_delivery()
                return
            self._queue.extendleft(reversed(batch[1:]))
            if started - self._failed_at >= FAILURE_MEMORY_S:
                self._failing_since = started
            self._failed_at = time.monotonic()
            self.failures += 1
            if self._failed_at >= queued.deadline:
                log.warning("cannot send %s to %s: %s", notice.key, name, error)
                self._log_dropped(notice)
                return
            failures += 1
            pause_s = RETRY.pause_s(failures)
            log.warning(
                "cannot send %s to %s: %s; retrying in %g s", notice.key, name, error, pause_s
            )
            await asyncio.sleep(pause_s)
        log.info("not sending %s to %s, because the queue is outdated", notice.key, name)

    def _with_following(self, first: _Queued) -> list[_Queued]:
        """Return `first` and the notices that fit into its digest, which leave the queue."""
        batch = [first]
        queue = self._queue
        while self._receiver.takes_digests and queue and queue[0].series == first.series:
            if len(digest([each.notice for each in (*batch, queue[0])]).text) > DIGEST_MAX:
                break
            batch.append(queue.popleft())
        return batch

    def _log_dropped(self, notice: Notice) -> None:
        log.error(
            "gave up sending %s to %s; test the receiver with `hamgr web --test-alert`",
            notice.key,
            self._receiver.name,
        )


async def _run_command(command: Sequence[str], limit_s: float, notice: Notice) -> str:
    variables = {
        f"HAMGR_ALERT_{name.upper()}": getattr(notice, name)
        for name in ("state", "key", "severity", "title")
    }
    return await _run(command, msgspec.json.encode(notice) + b"\n", variables, limit_s)


async def _run_apprise(url: str, limit_s: float, notice: Notice) -> str:
    kind = "success" if notice.state == "resolved" else _APPRISE_TYPES[notice.severity]
    options = (f"--title={notice.title}", f"--notification-type={kind}", "--storage-mode=memory")
    when = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(notice.time))
    body = f"{notice.text}\n\nReported by {notice.sender} at {when}."
    body += f"\nSee {notice.link}" if notice.link else ""
    argv = sys.executable, "-P", "-c", _APPRISE, *options, "-v"
    # Other users can read a command line, but not the environment.
    error = await _run(argv, body.encode(), {"APPRISE_URLS": url}, limit_s)
    return error.replace(url, "the URL")


async def _run(
    argv: Sequence[str], stdin: bytes, variables: Mapping[str, str], limit_s: float
) -> str:
    try:
        process = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, **variables},
            start_new_session=True,
        )
    except OSError as error:
        return f"cannot run {argv[0]}: {error.strerror}"
    limit = CommandLimit(process.pid, limit_s)
    work = asyncio.create_task(process.communicate(stdin))
    try:
        while not (await asyncio.wait([work], timeout=SAMPLE_S))[0]:
            if limit.is_exceeded():
                return f"no result within {limit_s:g} s"
        output, _ = work.result()
    finally:
        work.cancel()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
    if process.returncode == 0:
        return ""
    text = " ".join(output[-400:].decode(errors="replace").split())
    return f"exit status {process.returncode}: {text}"
