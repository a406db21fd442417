"""The record of which releases of an application this node has (rule 35.11)."""

import glob
import re
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr.config.apps.application import RUN_ROOT, Application
from hamgr.config.apps.table import StoredRelease
from hamgr.files import make_directory, write_file
from hamgr.model.errors import Finding

_ABSOLUTE_PATH = re.compile(r"""(?<![\w.:/)}*-])/(?!dev/)[^\s;&|()<>'"`]*""")


class NodeSoftware(Struct, kw_only=True):
    """What the commands of `hamgr app upgrade` have done on this node."""

    releases: dict[str, StoredRelease] = {}
    """Those whose `install` has begun, and whose `revert` has not succeeded, oldest first."""
    is_unfinished: bool = False
    """A command of the last one has begun, and has not succeeded."""
    is_ready: bool = True
    """The software has been verified, and nothing is about to change it."""
    required_version: str = ""
    """The version to which a rehearsal must return, if no other node could show a difference."""
    failure: Finding | None = None

    def save(self, app: Application) -> None:
        """Store the record, and its copy in memory for the agent. Raises OSError."""
        for path in (software_file(app), memory_file(app)):
            make_directory(path.parent, 0o755)
            write_file(path, json.encode(self))


def software_file(app: Application) -> Path:
    """Return the durable file. Only root can write to its directory."""
    return Path(f"{app.home}.software")


def memory_file(app: Application) -> Path:
    """Return the copy that the agent can read without waiting for a disk."""
    return RUN_ROOT / f"{app.name}.software"


def lock_file(app: Application) -> Path:
    """Return the file that a program locks while it changes the software."""
    return Path(f"/run/hamgr/{app.name}.software.lock")


def read_software(path: Path) -> NodeSoftware | None:
    """Return the record in a file, or None if there is none."""
    with suppress(OSError, DecodeError):
        return json.decode(path.read_bytes(), type=NodeSoftware)
    return None


def named_paths(command: str) -> list[str]:
    """Return the absolute paths in a shell command."""
    return _ABSOLUTE_PATH.findall(command)


def missing_files(release: StoredRelease) -> str:
    """Return a note on the files that a release's commands name and this node lacks, or ""."""
    named = dict.fromkeys(named_paths(f"{release.install}\n{release.revert}"))
    missing = ", ".join(path for path in named if not glob.glob(path))
    return missing and f"missing: {missing}; copy that there, unless the commands create it"
