"""Checks for `hamgr doctor`: a managed unit must exist, and only hamgr may start it.

A unit that systemd also starts by itself would run on several nodes after a reboot.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hamgr.drivers.settings import Diagnosis, ServiceKey

BOOTED = Path("/run/systemd/system")
"""Exists if and only if systemd is the service manager (sd_booted(3))."""
TIMEOUT_S = 5.0
ACCEPT_ERROR = "has Accept=yes, and the deadman cannot kill the units of its connections"
ACCEPT_REMEDY = "use a socket with Accept=no, or move it to a clone group"
_REVERSE_DEPENDENCIES = ("WantedBy", "RequiredBy", "BoundBy", "UpheldBy")
_ENABLED = ("enabled", "enabled-runtime")


class UnitFacts(NamedTuple):
    """The properties of a unit that determine whether systemd starts it."""

    name: str
    load_state: str
    """LoadState (org.freedesktop.systemd1(5)), or "" if systemctl reported none."""
    file_state: str = ""
    """UnitFileState, such as enabled, disabled or static."""
    wanted_by: tuple[str, ...] = ()
    """Units that start this one through Wants=, Requires=, BindsTo= or Upholds=."""
    triggered_by: tuple[str, ...] = ()
    """Enabled socket, timer and path units that activate this one."""


def query_unit(unit: str) -> UnitFacts:
    """Query a unit with systemctl. Raises OSError if systemd is not the service manager."""
    if not BOOTED.is_dir():
        raise OSError("systemd is not the service manager on this machine")
    names = (*_REVERSE_DEPENDENCIES, "LoadState", "TriggeredBy", "UnitFileState")
    properties = dict.fromkeys(names, "")
    for line in _systemctl("show", f"--property={','.join(names)}", "--", unit).splitlines():
        name, _, value = line.partition("=")
        properties[name] = value
    wanted_by = {other for name in _REVERSE_DEPENDENCIES for other in properties[name].split()}
    return UnitFacts(
        name=unit,
        load_state=properties["LoadState"],
        file_state=properties["UnitFileState"],
        wanted_by=tuple(sorted(wanted_by)),
        triggered_by=tuple(
            trigger
            for trigger in properties["TriggeredBy"].split()
            if _systemctl("is-enabled", trigger).strip() == "enabled"
        ),
    )


def diagnose_instances(service: ServiceKey, unit: str) -> Iterator[Diagnosis]:
    """Yield an error for a socket that starts a unit for each connection (rule 14.7)."""
    query = ("show", "--value", "--property=Accept", "--", unit)
    if unit.endswith(".socket") and _systemctl(*query).strip() == "yes":
        yield Diagnosis(service, "unit", f"{unit} {ACCEPT_ERROR}", ACCEPT_REMEDY)


def diagnose_unit(service: ServiceKey, unit: UnitFacts) -> Iterator[Diagnosis]:
    """Yield an error if the unit cannot be loaded, else a warning for each way it autostarts."""
    if unit.load_state != "loaded":
        message = f"{unit.name} is {unit.load_state or 'unknown to systemd'} and cannot be started"
        yield Diagnosis(service, "unit", message, _load_remedy(unit))
        return
    for cause, remedy in _autostart_causes(unit):
        message = f"{cause}, so it can run on nodes where hamgr has not started it"
        yield Diagnosis(service, "unit", message, remedy, is_error=False)


def _autostart_causes(unit: UnitFacts) -> Iterator[tuple[str, str]]:
    """Yield (cause, remedy) for everything other than hamgr that starts the unit."""
    if unit.file_state in _ENABLED:
        yield (
            f"{unit.name} is {unit.file_state}",
            f"run `systemctl disable {unit.name}`; this does not stop the unit",
        )
    elif unit.wanted_by:
        yield (
            f"{unit.name} is wanted by {', '.join(unit.wanted_by)}",
            f"remove the dependency; see `systemctl list-dependencies --reverse {unit.name}`",
        )
    for trigger in unit.triggered_by:
        yield f"{unit.name} is activated by {trigger}", f"run `systemctl disable --now {trigger}`"


def _load_remedy(unit: UnitFacts) -> str:
    if unit.load_state == "masked":
        return f"run `systemctl unmask {unit.name}`"
    if unit.load_state in ("", "not-found"):
        return f"install the package that provides {unit.name}, or configure another unit"
    return f"run `systemctl status {unit.name}` and correct the unit file"


def _systemctl(*arguments: str) -> str:
    """Return the output of systemctl, or "" if it is missing or times out."""
    try:
        return subprocess.run(
            ("systemctl", *arguments),
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
            env={**os.environ, "LC_ALL": "C"},
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""
