"""The node's persistent state, as JSON files in the state directory. Implements the Store port.

Writes are atomic and durable (rename(2), fsync(2)). A damaged file is an error and is never
replaced by a default, because reusing an incarnation or forgetting maintenance mode would be
unsafe.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from hamgr.model.types import Epoch, GroupName

T = TypeVar("T")


class StoreError(OSError):
    """The state directory cannot be used; the message names the path and the remedy."""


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


class Configuration(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of configuration.json: the applied configuration that this node uses."""

    revision: int
    document: str
    """The TOML text."""
    former: tuple[str, ...] = ()
    """Earlier configurations, kept while something that only they define may still be running."""


NOT_APPLIED = Configuration(0, "")


def current_boot_id() -> str:
    """Return the kernel's boot id (random(4)), or "" if it is unavailable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def load_configuration(state_dir: Path) -> Configuration:
    """Return the saved configuration, with revision 0 if there is none. Raises StoreError."""
    return _read(state_dir / "configuration.json", Configuration, NOT_APPLIED)


class DirectoryStore:
    """The state directory of one agent."""

    def __init__(
        self,
        state_dir: Path,
        vips: Mapping[GroupName, tuple[str, ...]] | None = None,
        *,
        boot: str = "",
    ) -> None:
        """Create the directory (mode 0700) if needed, and read its files.

        `vips` holds each group's addresses, which are saved when the group enters maintenance.
        `boot` is the current boot id. Raises StoreError if the directory is unusable or a file is
        damaged.
        """
        self._dir, self._boot = state_dir, boot
        self._vips = vips or {}
        try:
            state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            state_dir.chmod(0o700)
        except OSError as error:
            raise StoreError(
                f"cannot use the state directory {state_dir}: {error.strerror}; mount its file "
                "system, correct its owner, or choose another directory with --state-dir"
            ) from error
        self._facts = _read(self._dir / "facts.json", SeenRevision, SeenRevision("", 0))
        self._maintenance = _read(self._dir / "maintenance.json", InMaintenance, InMaintenance({}))
        _read(self._dir / "incarnation.json", Incarnation, Incarnation(0))
        self._configuration = load_configuration(state_dir)

    def configure(self, vips: Mapping[GroupName, tuple[str, ...]]) -> None:
        """Set the VIPs to save for groups that enter maintenance from now on."""
        self._vips = vips

    def configuration(self) -> Configuration:
        """Return the saved configuration, with revision 0 if there is none."""
        return self._configuration

    def save_configuration(self, value: Configuration) -> None:
        """Save the applied configuration durably. Raises StoreError."""
        if value != self._configuration:
            self._save("configuration.json", value)
            self._configuration = value

    def next_incarnation(self, above: int) -> int:
        """Save and return an incarnation greater than `above` and all earlier ones.

        Raises StoreError, in which case the engine must not start.
        """
        last = _read(self._dir / "incarnation.json", Incarnation, Incarnation(0))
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
        groups, vips = dict(self._maintenance.groups), dict(self._maintenance.vips)
        if on:
            groups[group], vips[group] = epoch, self._vips.get(group, ())
        else:
            groups.pop(group, None)
            vips.pop(group, None)
        value = InMaintenance(groups, vips, self._boot)
        if value != self._maintenance:
            self._save("maintenance.json", value)
            self._maintenance = value

    def maintenance_vips(self) -> Mapping[GroupName, tuple[str, ...]]:
        """Return the VIPs that each group in maintenance had when it entered maintenance."""
        return {group: self._maintenance.vips.get(group, ()) for group in self._maintenance.groups}

    def _save(self, name: str, value: Struct) -> None:
        path = self._dir / name
        try:
            self._write(path, msgspec.json.encode(value) + b"\n")
        except OSError as error:
            raise StoreError(
                f"cannot write {path}: {error.strerror}; free some disk space, or correct the "
                "directory's owner"
            ) from error

    @staticmethod
    def _write(path: Path, content: bytes) -> None:
        new = path.with_name(path.name + ".new")
        with new.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        new.rename(path)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def _read(path: Path, kind: type[T], missing: T) -> T:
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
