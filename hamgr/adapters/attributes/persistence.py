"""Saves the local copy of all attributes, so that the agent can restart without ZooKeeper.

The file holds the records last read from ZooKeeper and the updates not yet written there. A
background thread writes it, batching the changes of WRITE_DELAY_S.
"""

import asyncio
import logging
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from hashlib import blake2s
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct, field

from hamgr.adapters.attributes.records import StampedValue
from hamgr.adapters.attributes.store import Lifetime
from hamgr.files import write_file

log = logging.getLogger(__name__)

WRITE_DELAY_S = 0.2
CLOSE_TIMEOUT_S = 2.0
FILE = "attributes.json"
BOOT = "boot"
"""Name of the file with a random token in the run directory, which a reboot empties."""


class Boot(NamedTuple):
    """The known boot of a node."""

    name: str
    incarnation: int
    """The incarnation that reported this boot, or 0 if it was read from ZooKeeper."""
    time: int
    """Logical time at which the reboot was noticed. Earlier REBOOT values are obsolete."""
    previous: str = ""
    """ID of the previous boot, which an outdated record may still contain."""


class SavedAttributes(Struct, frozen=True, kw_only=True):
    """The content of the attribute file."""

    boot: str = ""
    """The local boot ID when the file was written."""
    boots: Mapping[str, Boot] = field(default_factory=dict)
    """The last known boot of each node."""
    records: Mapping[str, dict[str, Any]] = field(default_factory=dict)
    """The records as last read from ZooKeeper."""
    pending: tuple[tuple[str, Lifetime, str, StampedValue], ...] = ()
    """Record, lifetime, name and value of each update not yet written to ZooKeeper."""
    time: int = 0
    """The logical time."""
    offset: int = 0
    """The logical time minus the local monotonic time."""
    private: Mapping[str, str] = field(default_factory=dict)
    """The local node's private attributes."""


class FileCopy(NamedTuple):
    """A copy of the attribute file in the run directory, and the function that replaces it."""

    path: Path
    write: Callable[[Path, bytes], None]


class AttributeFile:
    """Reads and writes the attribute file in a state directory."""

    def __init__(self, state_dir: Path, copy: FileCopy | None = None) -> None:
        """`copy` always has the newest content, because a cleanup changes only the copy."""
        self._path = state_dir / FILE
        self._copy = copy
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="hamgr-attributes")
        self._timer: asyncio.TimerHandle | None = None
        self._collect: Callable[[], SavedAttributes] | None = None
        self._writing: Future[None] | None = None
        """The most recently submitted write. Writes run in order."""
        self._last_error = ""
        self._closed = False

    def load(self) -> SavedAttributes:
        """Return the saved state, or an empty state if the file is missing or unreadable."""
        copy = self._copy
        saved = self._read(copy.path if copy is not None and copy.path.exists() else self._path)
        if copy is not None:
            copy.write(copy.path, msgspec.json.encode(saved))
        return saved

    @staticmethod
    def _read(path: Path) -> SavedAttributes:
        try:
            return msgspec.json.decode(path.read_bytes(), type=SavedAttributes)
        except FileNotFoundError:
            return SavedAttributes()
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log.warning("ignoring %s and relying on ZooKeeper for attributes: %s", path, error)
            return SavedAttributes()

    def save_soon(self, collect: Callable[[], SavedAttributes]) -> None:
        """Schedule a write. `collect` is called when the write begins, and returns the content."""
        self._collect = collect
        if self._timer is None and not self._closed:
            self._timer = asyncio.get_running_loop().call_later(WRITE_DELAY_S, self._submit)

    async def close(self) -> None:
        """Flush a scheduled write, waiting at most CLOSE_TIMEOUT_S for it to reach the disk."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._submit()
        if self._writing is not None:
            await asyncio.wait((asyncio.wrap_future(self._writing),), timeout=CLOSE_TIMEOUT_S)
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _submit(self) -> None:
        assert self._collect is not None
        self._timer = None
        content = msgspec.json.encode(self._collect())
        if self._copy is not None:
            self._copy.write(self._copy.path, content)
        if self._writing is not None:
            self._writing.cancel()  # Writes must not pile up behind a hanging disk.
        self._writing = self._thread.submit(self._write, content)

    def _write(self, content: bytes) -> None:
        """Replace the file atomically. A repeated error is logged only once."""
        try:
            write_file(self._path, content)
            self._last_error = ""
        except OSError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                log.error("cannot save attributes to disk: %s", error)


def boot_id(run_dir: Path, machine: str) -> str:
    """Return an ID that stays the same until the node reboots. Raises OSError.

    It combines the kernel's boot ID, `machine`, with a token in the run directory. The former does
    not change when a container restarts, and the latter survives if the run directory is
    persistent.
    """
    path = run_dir / BOOT
    if not path.exists():
        path.write_text(uuid.uuid4().hex[:12])
    return blake2s(f"{machine}.{path.read_text().strip()}".encode(), digest_size=4).hexdigest()
