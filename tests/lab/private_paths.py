"""Gives each lab node its own copy of files and directories such as /etc/hosts.

The copies are kept in the node's directory, and are bind-mounted over the original paths for the
agent, the units and every command on the node. The machine's own files are not changed.
"""

import os
import shutil
from pathlib import Path

from tests.lab import node_container
from tests.lab.spec import LabError, LabSpec, address, directory

_HOSTS = Path("/etc/hosts")
_VOLATILE = Path("/run")


class PrivatePaths:
    """One node's copies of `LabSpec.private_paths`."""

    def __init__(self, spec: LabSpec, node: str) -> None:
        self._spec = spec
        self._root = directory(spec.name) / node / "private"
        self._paths = [Path(path) for path in spec.private_paths]

    def copy_of(self, path: str | Path) -> Path:
        """Return where the node's copy of a path is. Rewrite a file in place; do not replace it."""
        return self._root / Path(path).relative_to("/")

    @property
    def bind_mounts(self) -> dict[Path, Path]:
        """The mount point of each copy."""
        return {self.copy_of(path): path for path in self._paths}

    def prepare(self) -> None:
        """Copy the files and create the directories. Raises LabError if an original is missing."""
        for copy, path in self.bind_mounts.items():
            if path.is_relative_to(_VOLATILE) and not path.exists():
                path.mkdir(parents=True, exist_ok=True)  # A mount point, as tmpfiles.d(5) makes.
            if not path.exists():
                raise LabError(f"private path {path} does not exist on this machine")
            copy.parent.mkdir(parents=True, exist_ok=True)
            if path.is_dir():
                copy.mkdir()
            else:
                copy.write_bytes(path.read_bytes())
            shutil.copymode(path, copy)
            os.chown(copy, path.stat().st_uid, path.stat().st_gid)
        if _HOSTS in self._paths:
            names = "".join(f"{address(host, 1)} {host}\n" for host in self._spec.hosts)
            self.copy_of(_HOSTS).write_text(f"127.0.0.1 localhost\n{names}")

    def empty_volatile(self) -> None:
        """Empty the copies of directories in /run, as a boot does."""
        for copy, path in self.bind_mounts.items():
            if path.is_relative_to(_VOLATILE) and copy.is_dir():
                node_container.empty_directory(copy)
