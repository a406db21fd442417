"""Lets root read a shared directory from this node's disk, which is far faster than the mount.

A copy cannot know what it has missed. GlusterFS acknowledges a write that one copy has missed only
after both others have marked that. So a running copy for which the others have no mark holds every
write that was acknowledged before they were asked. tests/models/local_copy.pml checks this rule.

As in any scan, a file that changes meanwhile can be read in any intermediate state.

A copy differs from the mount: its top directory has entries named `.glusterfs*`, and each file has
`trusted.*` attributes and one more hard link. Inode numbers and change times are the copy's own. So
is the fraction of a modification time, unless a program has set that time explicitly.
"""

import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from msgspec import DecodeError, json

from hamgr import programs
from hamgr.drivers.replicated_directory import brick_client, entry_check
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_walk import write_paths
from hamgr.drivers.replicated_directory.check_state import SUSPECTS
from hamgr.drivers.replicated_directory.copies import Copy
from hamgr.drivers.replicated_directory.entry_check import Verdict
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.files import write_file
from hamgr.model.errors import HamgrError
from hamgr.programs import Argv, Unlimited
from hamgr.waiting import wait_while

RUN_DIR = Path("/run/hamgr/replicated-directory")
_RETRY_S = 3.0
_SUSPECTS_BYTES_MAX = 16 << 20
"""The most that `check` gets at once. The next backup finds the rest."""


class OutdatedCopy(HamgrError):
    """What has been read from the local copy must be discarded."""


@dataclass(frozen=True)
class CurrentFiles:
    """A directory with every write that was acknowledged before it was requested."""

    directory: Path
    """The local copy, whose contents must not be changed, or else the mount point."""
    volume: Volume | None = None
    copy_id: str = ""
    """`Copy.id`, or "" for the mount."""
    obstacle: str = ""
    """Why this node's copy is not used, if it has one."""

    @property
    def is_local(self) -> bool:
        """Whether `directory` is the local copy."""
        return self.volume is not None

    def verify(self, changed: Iterable[Path] = ()) -> None:
        """Call this after reading. Raises OutdatedCopy unless the same copy is still current.

        The other copies must also confirm the relative paths `changed`: the content of each file,
        and that no name is missing from each directory. If they outvote the local copy, that raises
        OutdatedCopy too. `check` is asked to repair or report each difference. Raises OSError.
        """
        if self.volume is None:
            return
        # Compare first, so that a missed write is reported as such, and not as damage.
        verdict = _compare(self.volume, changed)
        obstacle = _obstacle(self.volume)
        if _copy_id(self.volume) != self.copy_id:
            obstacle = "it has been replaced"
        if obstacle:
            raise OutdatedCopy(
                f"the copy of {self.volume.path} on {self.volume.node} is not current: {obstacle}",
                "try again",
            )
        if verdict == Verdict.OUTVOTED:
            raise OutdatedCopy(
                f"the copy of {self.volume.path} on {self.volume.node} has damaged or lost files",
                "check that node's disk; hamgr repairs them, so try again in a few minutes",
            )


def current_files(mount: str | Path, within_s: float = 0) -> CurrentFiles:
    """Return the fastest current source of the files at a mount point, of any file system.

    A local copy that is not current gets `within_s` seconds to catch up.
    """
    try:
        text = volumes.description_file(RUN_DIR, str(mount)).read_bytes()
        volume = json.decode(text, type=Volume)
    except (OSError, DecodeError):
        return CurrentFiles(Path(mount))
    return current_files_of(volume, within_s)


def current_files_of(volume: Volume, within_s: float = 0) -> CurrentFiles:
    """Like `current_files`, for a known volume."""
    copy_id = _copy_id(volume)
    if volume.node not in volume.data_hosts or not copy_id:
        return CurrentFiles(Path(volume.path))
    if obstacle := wait_while(lambda: _obstacle(volume), within_s, _RETRY_S):
        return CurrentFiles(Path(volume.path), obstacle=obstacle)
    return CurrentFiles(volume.directory / "brick", volume, copy_id)


def _copy_id(volume: Volume) -> str:
    """Return the ID of the local copy if that has joined and is in use, or else ""."""
    try:
        own = json.decode((volume.directory / "brick" / volumes.COPY_STATE).read_bytes(), type=Copy)
    except (OSError, DecodeError):
        return ""
    return own.id if own.has_joined and not own.is_unfilled else ""


@contextmanager
def _volfiles(volume: Volume) -> Iterator[list[Path]]:
    """Yield a volume file for each brick: the local one first, and an arbiter's last."""
    nodes = (volume.node, *(each for each in volume.hosts if each != volume.node))
    with tempfile.TemporaryDirectory(dir=volume.run_dir) as directory:
        volfiles = {node: Path(directory, volumes.client_name(node)) for node in nodes}
        for node, file in volfiles.items():
            file.write_text(volumes.client_volfile(volume, node))
        yield [*volfiles.values()]


def _obstacle(volume: Volume) -> str:
    with _volfiles(volume) as volfiles:
        program = (sys.executable, "-I", "-S", brick_client.__file__)
        command: Argv = (*program, volume.directory, *volfiles)
        # The ping timeout ends each call to a brick that has stopped answering.
        result = programs.attempt(command, limit_s=Unlimited.GROWS_WITH_DATA)
    return "" if result.ok else result.reason


def _compare(volume: Volume, paths: Iterable[Path]) -> Verdict:
    """Run `entry_check`, and store its output for `check`. Raises OutdatedCopy or OSError."""
    with tempfile.TemporaryFile(dir="/var/tmp") as questions:
        write_paths(questions, paths)
        if not questions.tell():
            return Verdict.CONFIRMED
        questions.seek(0)
        with _volfiles(volume) as volfiles, tempfile.TemporaryFile(dir="/var/tmp") as suspects:
            program = (sys.executable, "-I", "-m", entry_check.__name__)
            copies = str(len(volume.data_hosts) - 1)
            command: Argv = (*program, volume.directory, copies, *volfiles)
            limit_s = Unlimited.GROWS_WITH_DATA
            result = programs.attempt(command, limit_s=limit_s, stdin=questions, stdout=suspects)
            if result.status not in [*Verdict]:
                raise OutdatedCopy(
                    f"the copies of {volume.path} cannot be compared: {result.reason}", "try again"
                )
            if result.status != Verdict.CONFIRMED:
                suspects.seek(0)
                write_file(volume.directory / SUSPECTS, suspects.read(_SUSPECTS_BYTES_MAX))
    return Verdict(result.status)
