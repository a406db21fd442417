"""Refuses to start on what version 0.2 has left, because an upgrade must go through version 0.3.

The Debian package refuses such an upgrade earlier, but pip runs no script.
"""

import logging
from contextlib import suppress
from pathlib import Path

from hamgr import __version__
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import cgroup_name
from hamgr.adapters.store import DirectoryStore
from hamgr.agent.startup.startup import StartupConfig
from hamgr.config.specs import service_configs
from hamgr.drivers.units.processes import members
from hamgr.files import write_file

MARKER = "upgrade-checked"
"""A file in the state directory. Version 0.2 has none, and version 0.3 leaves it empty."""
_PROGRAMS = {
    "postgresql": "postgres",
    "mysql": "mysqld",
    "mongodb": "mongod",
    "haproxy": "haproxy",
    "nginx": "nginx",
}
"""By driver, the servers that version 0.2 ran below the agent's control group."""

log = logging.getLogger(__name__)


def check_upgrade(startup: StartupConfig, store: DirectoryStore) -> None:
    """Raise OSError if this node has the state of version 0.2, or a server that it started."""
    marker = startup.state_dir / MARKER
    if marker.exists() and marker.stat().st_size:
        return
    override = f"If that is not so, run `echo checked > {marker}`"
    cluster_id, _ = store.revision()
    if cluster_id and not marker.exists():
        raise OSError(
            "this node last ran version 0.2, which cannot be upgraded directly; install version "
            f"0.3 and start its agent on all nodes first. {override}"
        )
    # Such a server is in no unit, so the driver would take it for stopped.
    if group := _group_with_old_server(startup):
        raise OSError(
            f"a server of {group} has been running since version 0.2; install version 0.3 again, "
            f"and restart the group with it before you upgrade. {override}"
        )
    try:
        write_file(marker, f"{__version__}\n".encode())
    except OSError as error:  # The agent reports a full disk itself.
        log.warning("cannot write %s: %s", marker, error.strerror)


def _group_with_old_server(startup: StartupConfig) -> str:
    """Return a group with a server in a control group in which version 0.2 ran it, or ""."""
    if (mount := cgroup.mount_point()) is None:
        return ""
    for service in service_configs(startup.merged):
        if program := _PROGRAMS.get(service.driver):
            shared = f"{mount}/{cgroup.current()}/{cgroup_name(service.group)}"
            pids = members(shared) + members(f"{shared}@{service.name}")
            if any(_program(pid).startswith(program) for pid in pids):
                return service.group
    return ""


def _program(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text(errors="replace")
    return ""
