"""Runs a systemd container in the network namespace of a lab node.

The agent runs outside the container, so that the lab can signal and inspect it. Bind mounts give it
the container's /run/systemd, /run/dbus, unit files and journal. The container belongs to the node's
control group, so a crash kills it and clears its /run, but keeps its disk.
"""

import os
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.lab import systemd, user_groups
from tests.lab.cgroup import LABS
from tests.lab.spec import LabError, LabSpec, directory, namespace

_RUN = ("systemd", "dbus")
"""The directories in the container's /run that are shared with the agent."""
_JOURNAL = Path("var/log/journal")
"""If this directory exists, journald writes to disk, where tests can read the journal."""
_ENDED_WITHIN_S = 5.0
_POLL_INTERVAL_S = 0.002
SYSTEMCTL_ENVIRONMENT = {"SYSTEMCTL_FORCE_BUS": "1"}
"""Makes systemctl use D-Bus, because systemd's private socket refuses outside processes."""


class NodeSystemd:
    """The systemd container of one node. Its files are in the node's directory."""

    def __init__(self, spec: LabSpec, node: str) -> None:
        self._spec, self._node = spec, node
        self._directory = directory(spec.name) / node
        self._machine = namespace(spec.name, node)
        self._disk = systemd.OverlayRoot(self._directory)

    @property
    def bind_mounts(self) -> Mapping[Path, Path]:
        """The bind mounts, from source to target, that give a process access to this systemd."""
        paths = (systemd.UNITS, _JOURNAL)
        on_disk = {self._disk.root / path: "/" / path for path in paths if ("/" / path).is_dir()}
        mounted = {Path(path): Path(at) for path, at in self._spec.container_mounts.items()}
        return {**self._run_mounts, **on_disk, **mounted}

    @property
    def _run_mounts(self) -> Mapping[Path, Path]:
        return {self._directory / f"run-{name}": Path("/run") / name for name in _RUN}

    def prepare(self) -> None:
        """Create the root file system and install the lab's unit files. Raises LabError."""
        if reason := systemd.missing():
            raise LabError(f"cannot run systemd on the nodes: {reason}")
        self._disk.make(self._node)
        (self._disk.root / _JOURNAL).mkdir(parents=True, exist_ok=True)
        for name, text in self._spec.units.items():
            (self._disk.root / systemd.UNITS / name).write_text(
                user_groups.expand_here(text, directory(self._spec.name))
            )

    def command(self, local_dir: Path, shared: Mapping[Path, Path]) -> list[str]:
        """Clear the container's /run and return its boot command. `local_dir` becomes {here}.

        `shared` has further bind mounts, for the files that the agent and its servers both use.
        """
        for source, target in self._run_mounts.items():
            empty_directory(source)
            target.mkdir(exist_ok=True)
        systemd.remove_leftovers(self._machine)
        hierarchy = systemd.v1_hierarchy()
        groups = [] if hierarchy is None else [hierarchy / LABS / self._spec.name / self._node]
        for group in groups:
            systemd.remove_cgroup_tree(group)
        return systemd.in_cgroups(
            groups,
            systemd.command(
                self._machine,
                self._disk.root,
                self._machine,
                read_only=[f"{path}:{at}" for path, at in self._spec.container_mounts.items()],
                bind_mounts={
                    **self._run_mounts,
                    **shared,
                    local_dir: user_groups.local_dir(directory(self._spec.name)),
                },
            ),
        )

    @property
    def is_listening(self) -> bool:
        """Whether the container's D-Bus socket exists, so that systemctl can connect."""
        return (self._directory / "run-dbus/system_bus_socket").is_socket()


def remove_containers(name: str) -> None:
    """Remove the mounts and control groups of a lab's killed containers. Raises LabError."""
    for node in directory(name).glob("*/"):
        systemd.OverlayRoot(node).remove()
    systemd.remove_leftovers(namespace(name, "*"))
    hierarchy = systemd.v1_hierarchy()
    if hierarchy is not None and (hierarchy / LABS / name).exists():
        deadline = time.monotonic() + _ENDED_WITHIN_S  # Killed processes take a moment to exit.
        while not systemd.remove_cgroup_tree(hierarchy / LABS / name):
            if time.monotonic() > deadline:
                raise LabError(f"cannot remove control group {hierarchy / LABS / name}: in use")
            time.sleep(_POLL_INTERVAL_S)
        with suppress(OSError):  # Another lab still uses the group.
            (hierarchy / LABS).rmdir()


def empty_directory(folder: Path) -> None:
    """Empty a directory without recreating it, which would break its bind mounts."""
    folder.mkdir(mode=0o755, exist_ok=True)
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            os.unlink(path)
