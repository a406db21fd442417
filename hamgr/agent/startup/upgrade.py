"""Refuses to start beside a server of version 0.2, because an upgrade must go through 0.3.

The Debian package refuses such an upgrade earlier, but pip runs no script.
"""

import logging
from contextlib import suppress
from pathlib import Path

from hamgr import __version__
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import cgroup_name
from hamgr.agent.startup.startup import StartupConfig
from hamgr.config.specs import service_configs
from hamgr.drivers.units.processes import members
from hamgr.files import write_file

MARKER = "upgrade-checked"
"""A file in the state directory whose content says that the check has passed.

Its absence proves nothing: a full disk would then keep the agent from starting again.
"""
_PROGRAMS = {
    "postgresql": "postgres",
    "mysql": "mysqld",
    "mongodb": "mongod",
    "haproxy": "haproxy",
    "nginx": "nginx",
}
"""By driver, the servers that version 0.2 ran below the agent's control group."""

log = logging.getLogger(__name__)


def check_upgrade(startup: StartupConfig) -> None:
    """Raise OSError if this node runs a server that version 0.2 has started."""
    marker = startup.state_dir / MARKER
    if marker.exists() and marker.stat().st_size:
        return
    # Such a server is in no unit, so the driver would take it for stopped.
    if group := _group_with_old_server(startup):
        raise OSError(
            f"a server of {group} has been running since version 0.2; install version 0.3 again, "
            f"and restart the group with it before you upgrade. If that is not so, run "
            f"`echo checked > {marker}`"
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
