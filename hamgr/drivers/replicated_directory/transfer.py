"""Carries a tree from one node to others, as a few large files in the volume itself.

The mount needs about 10 ms for each file, but is fast for large ones. Using it needs no further
port, server or key. A transfer is a directory of root's at the top of the volume. Its state is in
`trusted.*` attributes, which the application's user can neither read nor forge.

All functions raise OSError, also if a participant has failed or stays silent.
"""

import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path

from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from hamgr.drivers.replicated_directory.brick_format import TreeItem, pinned
from hamgr.files import remove_tree
from hamgr.model.types import NodeName
from hamgr.waiting import wait_while

ANSWER_S = 60.0
"""The time in which the other nodes must notice a transfer."""
SILENCE_S = 300.0
"""The longest wait for any later sign of progress, as during the flush of a busy disk."""
DISCARDED_PREFIX = ".hamgr-discarded-"
_PROGRESS_S = 10.0
_SEGMENT_BYTES = 8 << 20
_ENTRY_BYTES = 2000
"""About the memory that an entry takes."""
_SEGMENTS_AHEAD = 4
_ERROR_CHARS_MAX = 200
_ORDER = "trusted.hamgr.order"
_SENT = "trusted.hamgr.sent"
_ANSWER_PREFIX = "trusted.hamgr.answer."


class TransferOrder(Struct, frozen=True, kw_only=True):
    """The roles. Without any, the transfer's creator sends and all hosts receive."""

    sender: NodeName = ""
    receiver: NodeName = ""


class TransferPhase(IntEnum):
    """How far a host has come."""

    READY = 1
    STAGED = 2
    DONE = 3


class TransferAnswer(Struct, frozen=True):
    """What a host tells the other participants."""

    phase: TransferPhase
    received: int = 0
    """The number of segments that it has read."""
    error: str = ""
    steps: int = 0
    """It grows while the host works on the received tree."""


class Transfer:
    """One participant's access to a transfer."""

    def __init__(self, directory: Path) -> None:
        """`directory` must be `pinned`, because the application's user can rename it."""
        # The attributes alone prove nothing: the user can give a transfer the name of a shared
        # directory, which a restore then hands to that user.
        if not _is_private(directory):
            raise PermissionError("another user has access to the transfer")
        self.directory = directory
        self._last_answer = TransferAnswer(TransferPhase.READY)
        self._answered_at = time.monotonic()
        self.order = json.decode(os.getxattr(directory, _ORDER), type=TransferOrder)

    def answer(self, node: NodeName, answer: TransferAnswer) -> None:
        """Publish a host's state."""
        os.setxattr(self.directory, _ANSWER_PREFIX + node, json.encode(answer))
        self._last_answer = answer
        self._answered_at = time.monotonic()

    def note_progress(self, node: NodeName) -> None:
        """Keep the others waiting for a host that still works. It is cheap at any call rate."""
        if time.monotonic() - self._answered_at >= _PROGRESS_S:
            self._answered_at = time.monotonic()
            # Ignore a failure: a placement that ended halfway would leave handles without names.
            with suppress(OSError):
                self.answer(node, replace(self._last_answer, steps=self._last_answer.steps + 1))

    def fail(self, node: NodeName, error: OSError) -> None:
        """End the waits of all participants, if they can still be reached."""
        text = str(error).encode("ascii", "replace").decode()[:_ERROR_CHARS_MAX]
        with suppress(OSError):
            self.answer(node, TransferAnswer(TransferPhase.READY, error=f"{node}: {text}"))

    def answers(self) -> dict[NodeName, TransferAnswer]:
        """Return the state of each host that has answered."""
        found = {}
        for name in os.listxattr(self.directory):
            if name.startswith(_ANSWER_PREFIX):
                answer = json.decode(os.getxattr(self.directory, name), type=TransferAnswer)
                if answer.error:
                    raise OSError(answer.error)
                found[name.removeprefix(_ANSWER_PREFIX)] = answer
        return found

    def await_phase(self, phase: TransferPhase, count: int) -> None:
        """Wait until `count` hosts have reached a phase, for as long as any makes progress."""
        limit_s = ANSWER_S if phase is TransferPhase.READY else SILENCE_S
        known = self.answers()

        def is_unchanged() -> bool:
            return self.answers() == known

        while sum(each.phase >= phase for each in known.values()) < count:
            _wait(is_unchanged, limit_s)
            known = self.answers()

    def send(self, items: Iterable[TreeItem], receivers: int) -> None:
        """Write a tree. Only a few segments take space in the volume at any time."""
        for number, segment in enumerate(_segments(items), 1):
            if (oldest := number - _SEGMENTS_AHEAD) > 0:
                self._await_received(oldest, receivers)
                (self.directory / str(oldest)).unlink()
            with (self.directory / str(number)).open("xb") as file:
                file.write(msgpack.encode(segment))
            os.setxattr(self.directory, _SENT, str(number).encode())

    def receive(self, node: NodeName) -> Iterator[list[TreeItem]]:
        """Yield the segments of the tree. Only a complete tree ends without an error."""
        for number in itertools.count(1):
            self._await_sent(number)
            try:
                content = (self.directory / str(number)).read_bytes()
                segment = msgpack.decode(content, type=list[TreeItem])
            except DecodeError as error:
                raise OSError(f"a part of the transfer is damaged: {error}") from None
            self.answer(node, TransferAnswer(TransferPhase.READY, number))
            if not segment:
                return
            yield segment

    def _await_received(self, number: int, count: int) -> None:
        def is_unread() -> bool:
            return sum(each.received >= number for each in self.answers().values()) < count

        _wait(is_unread, SILENCE_S)

    def _await_sent(self, number: int) -> None:
        def is_missing() -> bool:
            self.answers()  # It raises the sender's error.
            return int(os.getxattr(self.directory, _SENT)) < number

        _wait(is_missing, SILENCE_S)


@contextmanager
def new_transfer(path: Path, order: TransferOrder) -> Iterator[Transfer]:
    """Have a transfer exist during the block. It replaces one that was interrupted."""
    discard_transfer(path)
    path.mkdir(0o700)
    try:
        with pinned(path) as directory:
            if not _is_private(directory) or os.listdir(directory):
                raise OSError(f"another user has replaced {path}")
            os.setxattr(directory, _SENT, b"0")
            os.setxattr(directory, _ORDER, json.encode(order))
            yield Transfer(directory)
    finally:
        with suppress(OSError):
            discard_transfer(path)


def _is_private(directory: Path) -> bool:
    status = directory.stat()
    return not (status.st_uid or status.st_mode & 0o077)


def discard_transfer(path: Path) -> None:
    """Remove a transfer if it exists, and what remains of earlier ones."""
    # Rename first, so that the name is free even if some files cannot be removed yet.
    with suppress(FileNotFoundError):
        path.rename(path.with_name(DISCARDED_PREFIX + os.urandom(4).hex()))
    remove_discarded(path.parent)


def remove_discarded(mount: Path) -> None:
    """Remove the files of former transfers, as far as this mount lists them."""
    with os.scandir(mount) as children:
        for child in children:
            if child.name.startswith(DISCARDED_PREFIX):
                remove_tree(child.path, ignore_errors=True)


def _segments(items: Iterable[TreeItem]) -> Iterator[list[TreeItem]]:
    """Yield lists of a limited size, and an empty one as the end."""
    segment: list[TreeItem] = []
    size = 0
    for item in items:
        segment.append(item)
        size += len(item) if isinstance(item, bytes) else _ENTRY_BYTES
        if size >= _SEGMENT_BYTES:
            yield segment
            segment = []
            size = 0
    if segment:
        yield segment
    yield []


def _wait(is_waiting: Callable[[], bool], limit_s: float) -> None:
    if wait_while(is_waiting, limit_s, interval_s=0.3):
        raise TimeoutError(f"a node with a copy has not answered for {limit_s:g} s")
