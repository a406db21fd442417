"""The node's persistent state, as JSON files in the state directory. Implements the Store port.

Writes are atomic and durable (rename(2), fsync(2)). A damaged file is an error and is never
replaced by a default, because reusing an incarnation or forgetting maintenance mode would be
unsafe.

The files that a cleanup needs are also copied to the run directory, which is in memory. The
cleanup after a crash uses only these copies, so it works whatever has happened to the disk.
"""

import contextlib
import logging
import os
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from hamgr.files import make_directory, write_file
from hamgr.model.types import Epoch, GroupName

T = TypeVar("T")
M = TypeVar("M")
SALVAGE_TIMEOUT_S = 3.0
"""How long a cleanup waits for the state directory if the run directory has no copies."""
OLD_STATE_MARKER = "upgrade-checked"
"""A file that the agent of version 0.4 creates in its state directory, and no later one does.

packaging/debian/preinst looks for the same file.
"""

log = logging.getLogger(__name__)


class StoreError(OSError):
    """The state directory cannot be used; the message names the path and the remedy."""


class OldStateError(StoreError):
    """The state directory belongs to a version whose state this one cannot read."""


class Incarnation(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of incarnation.json: the last incarnation number issued."""

    incarnation: int


class SeenRevision(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of facts.json: the cluster id and the newest plan revision seen (rule 25)."""

    cluster_id: str
    revision: int


class InMaintenance(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of maintenance.json: the groups in maintenance here, with epochs (rule 22)."""

    groups: dict[GroupName, Epoch]
    vips: dict[GroupName, tuple[str, ...]] = {}
    """The VIPs of each group when maintenance began. The configuration may have changed since."""
    boot: str = ""
    """The boot id at the time of the last write."""


class StoredConfiguration(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of configuration.json: the applied configuration that this node uses."""

    revision: int
    document: str
    """The TOML text."""
    former: tuple[str, ...] = ()
    """Earlier configurations, kept while something that only they define may still be running."""


NOT_APPLIED = StoredConfiguration(0, "")


_COPIED: dict[str, type] = {
    "maintenance.json": InMaintenance,
    "configuration.json": StoredConfiguration,
    "attributes.json": dict,
}


def copy_directory(run_dir: Path) -> Path:
    """Return the directory with the copies of the state files."""
    return run_dir / "state"


def write_copy(path: Path, content: bytes) -> None:
    """Replace a file in the run directory. After an error, there is no file rather than an old one.

    The run directory is in memory, so the event loop may call this.
    """
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_file(path, content, durable=False)
    except OSError as error:
        log.error("cannot write %s: %s; free some space in the run directory", path, error.strerror)
        with contextlib.suppress(OSError):
            path.unlink()


def salvage(state_dir: Path, run_dir: Path) -> Path:
    """Return a directory that a cleanup can use as its state directory.

    It has the copies that the last agent wrote. If no agent has run since the boot, the files of
    `state_dir` are copied, except those that are damaged or not read within SALVAGE_TIMEOUT_S.
    Raises OSError only if the run directory cannot be created.
    """
    run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    copies = copy_directory(run_dir)
    missing = [name for name in _COPIED if not (copies / name).exists()]
    found: dict[str, object] = {}

    def read_missing() -> None:
        for name in missing:
            try:
                found[name] = read_state(state_dir / name, _COPIED[name], None)
            except StoreError as error:
                log.error("cleaning up without %s: %s", name, error)

    reader = threading.Thread(target=read_missing, name="hamgr-salvage", daemon=True)
    reader.start()
    reader.join(SALVAGE_TIMEOUT_S)
    if reader.is_alive():
        log.error("cleaning up without %s, because its disk does not respond", state_dir)
    for name, value in tuple(found.items()):
        if value is not None:
            write_copy(copies / name, msgspec.json.encode(value))
    return copies


def current_boot_id() -> str:
    """Return the kernel's boot id (random(4)), or "" if it is unavailable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def refuse_old_state(state_dir: Path) -> None:
    """Raise OldStateError if version 0.4 has used the directory. Nothing is changed."""
    if os.path.exists(state_dir / OLD_STATE_MARKER):
        raise OldStateError(
            f"{state_dir} has the state of hamgr 0.4, which this version cannot use and has not "
            "changed; install the previous version again, and see docs/how-to/upgrade.md"
        )


def load_configuration(state_dir: Path) -> StoredConfiguration:
    """Return the saved configuration, with revision 0 if there is none. Raises StoreError."""
    return read_state(state_dir / "configuration.json", StoredConfiguration, NOT_APPLIED)


def load_seen_revision(state_dir: Path) -> SeenRevision:
    """Return the saved cluster id and plan revision, or "" and 0. Raises StoreError."""
    return read_state(state_dir / "facts.json", SeenRevision, SeenRevision("", 0))


class DirectoryStore:
    """The state directory of one agent."""

    def __init__(
        self,
        state_dir: Path,
        vips: Mapping[GroupName, tuple[str, ...]] | None = None,
        *,
        boot: str = "",
        copies: Path | None = None,
    ) -> None:
        """Create the directory (mode 0700) if needed, and read its files.

        `vips` holds each group's addresses, which are saved when the group enters maintenance.
        `boot` is the current boot id. `copies` receives the files that a cleanup needs. Raises
        StoreError if the directory is unusable or a file is damaged.
        """
        self._dir = state_dir
        self._boot = boot
        self._copies = copies
        self._vips = vips or {}
        try:
            make_directory(state_dir)
            state_dir.chmod(0o700)
        except OSError as error:
            raise StoreError(
                f"cannot use the state directory {state_dir}: {error.strerror}; mount its file "
                "system, correct its owner, or choose another directory with --state-dir"
            ) from error
        self._facts = load_seen_revision(self._dir)
        self._maintenance = read_state(
            self._dir / "maintenance.json", InMaintenance, InMaintenance({})
        )
        read_state(self._dir / "incarnation.json", Incarnation, Incarnation(0))
        self._configuration = load_configuration(state_dir)
        self._copy("maintenance.json", self._maintenance)
        self._copy("configuration.json", self._configuration)

    def configure(self, vips: Mapping[GroupName, tuple[str, ...]]) -> None:
        """Set the VIPs to save for groups that enter maintenance from now on."""
        self._vips = vips

    def configuration(self) -> StoredConfiguration:
        """Return the saved configuration, with revision 0 if there is none."""
        return self._configuration

    def save_configuration(self, value: StoredConfiguration) -> None:
        """Save the applied configuration durably. Raises StoreError."""
        if value != self._configuration:
            self._save("configuration.json", value)
            self._copy("configuration.json", value)
            self._configuration = value

    def next_incarnation(self, above: int) -> int:
        """Save and return an incarnation greater than `above` and all earlier ones.

        Raises StoreError, in which case the engine must not start.
        """
        last = read_state(self._dir / "incarnation.json", Incarnation, Incarnation(0))
        new = Incarnation(max(last.incarnation, above) + 1)
        self._save("incarnation.json", new)
        return new.incarnation

    def revision(self) -> tuple[str, int]:
        """Return the saved cluster id and plan revision, or ("", 0)."""
        return self._facts.cluster_id, self._facts.revision

    def save_revision(self, cluster_id: str, revision: int) -> None:
        """Save the cluster id and plan revision durably. Raises StoreError."""
        facts = SeenRevision(cluster_id, revision)
        if facts != self._facts:
            self._save("facts.json", facts)
            self._facts = facts

    def maintenance(self) -> Mapping[GroupName, Epoch]:
        """Return the groups that are in maintenance on this node, with their epochs."""
        return dict(self._maintenance.groups)

    @property
    def rebooted(self) -> bool:
        """Whether the machine has rebooted since the maintenance state was saved."""
        return self._maintenance.boot not in ("", self._boot)

    def save_maintenance(self, group: GroupName, epoch: Epoch, on: bool) -> None:
        """Save durably that a group enters or leaves maintenance. Raises StoreError."""
        groups = dict(self._maintenance.groups)
        vips = dict(self._maintenance.vips)
        if on:
            groups[group] = epoch
            vips[group] = self._vips.get(group, ())
        else:
            groups.pop(group, None)
            vips.pop(group, None)
        value = InMaintenance(groups, vips, self._boot)
        if value != self._maintenance:
            # A cleanup may skip a group only while it is certainly in maintenance.
            if not on:
                self._copy("maintenance.json", value)
            self._save("maintenance.json", value)
            self._copy("maintenance.json", value)
            self._maintenance = value

    def maintenance_vips(self) -> Mapping[GroupName, tuple[str, ...]]:
        """Return the VIPs that each group in maintenance had when it entered maintenance."""
        return {group: self._maintenance.vips.get(group, ()) for group in self._maintenance.groups}

    def _copy(self, name: str, value: Struct) -> None:
        if self._copies is not None:
            write_copy(self._copies / name, msgspec.json.encode(value))

    def _save(self, name: str, value: Struct) -> None:
        path = self._dir / name
        try:
            write_file(path, msgspec.json.encode(value) + b"\n")
        except OSError as error:
            raise StoreError(
                f"cannot write {path}: {error.strerror}; free some disk space, or repair the "
                "file system"
            ) from error


def read_state(path: Path, kind: type[T], missing: M) -> T | M:
    """Return the value in a JSON file, or `missing` without the file. Raises StoreError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return missing
    except OSError as error:
        raise StoreError(f"cannot read {path}: {error.strerror}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StoreError(
            f"{path} is damaged ({error}); restore it from a backup, or make sure that none of "
            "this cluster's services run on this node and then delete it"
        ) from error
