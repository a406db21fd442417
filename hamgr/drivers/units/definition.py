"""The description of a server's unit, and the configuration key `limits`."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from signal import SIGTERM
from typing import Any

from msgspec import Struct

from hamgr.adapters.process import cgroup
from hamgr.adapters.process.cgroup import BOOTED
from hamgr.drivers.settings import Diagnosis, ServiceConfig, ServiceKey
from hamgr.options.issues import Issues

SLICE = "system.slice"
UNLIMITED = 2**64 - 1
LIMITS_MIN = {"open_files": 1024, "tasks": 64, "locked_memory": 0}
"""The keys of `limits`, with their lowest values."""
NO_SYSTEMD = (
    "the server runs as a systemd unit, but systemd or cgroup v2 is not available",
    "boot this machine with systemd and cgroup v2",
)
"""A message and its remedy."""


class UnitError(OSError):
    """A unit could not be started, reloaded or stopped. The message is shown to operators."""


class Profile(Struct, frozen=True, kw_only=True):
    """How a server runs. It follows from the configuration, and a worker cannot change it."""

    user: str = "root"
    port: int
    """The TCP port on which the server listens."""
    address: str = "::"
    """Its address. Another server can have the same port on another address."""
    limits: dict[str, int] = {}
    is_forking: bool = False
    """The command starts a daemon, and exits when that is ready."""
    stop_signal: int = SIGTERM
    """The signal by which systemd ends the server if the machine shuts down in maintenance."""
    abort_signal: int = SIGTERM
    """The signal for all processes when the agent stops the server without the worker."""
    working_directory: str = "/"
    runtime_directories: tuple[str, ...] = ()
    """Directories that are created for `user` if they are missing and below /run."""
    environment: tuple[str, ...] = ()
    oom_score_adjust: int = 0
    log_name: str = ""
    """The name of its lines in the journal. The default is the first word of the command."""


class Unit(Struct, frozen=True, kw_only=True):
    """The unit of one service on this node."""

    name: str
    kind: str = "server"
    """What the unit runs, for messages."""
    profile: Profile
    cgroup: str
    """The directory of its control group, or "" without systemd or cgroup v2."""
    run_dir: str
    """The driver's directory in memory."""
    settings_hash: str = ""
    """Identifies the configured `UnitDriver.start_settings`."""

    @property
    def hash_file(self) -> Path:
        """The file with the `settings_hash` of the unit's latest start."""
        return Path(self.run_dir, f"{self.name}.settings")


def unit_name(key: ServiceKey) -> str:
    """Return the name of a service's unit. The names of groups and services have no colon."""
    return f"hamgr-server-{':'.join(key)}.service"


def validate_limits(service: ServiceConfig[Any], issues: Issues) -> None:
    """Report the errors in a service's `limits`."""
    for name, value in service.settings.limits.items():
        path = (*service.path, "limits", name)
        if name not in LIMITS_MIN:
            issues.error(path, f"is not a limit; write one of {', '.join(LIMITS_MIN)}")
        elif not LIMITS_MIN[name] <= value < 2**63:
            issues.error(path, f"is out of range; write a number from {LIMITS_MIN[name]}")


def missing_systemd(services: Sequence[ServiceConfig[Any]]) -> Iterator[Diagnosis]:
    """Yield a finding for each service if this machine cannot run units."""
    if not BOOTED.is_dir() or cgroup.mount_point() is None:
        yield from (Diagnosis(service.key, "driver", *NO_SYSTEMD) for service in services)
