"""Checks for `hamgr doctor`: a managed unit must exist, and only hamgr may start it.

A unit that systemd also starts by itself would run on several nodes after a reboot.
"""

import os
import pwd
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from hamgr import systemctl
from hamgr.adapters.process.cgroup import BOOTED
from hamgr.drivers import escapes
from hamgr.drivers.installation import command_error, is_missing
from hamgr.drivers.settings import Diagnosis, Rehearsed, ServiceKey
from hamgr.model.errors import Finding

TIMEOUT_S = 5.0
ACCEPT_ERROR = "has Accept=yes, and the deadman cannot kill the units of its connections"
ACCEPT_REMEDY = "use a socket with Accept=no, or move it to a clone group"
COMMAND_PROPERTIES = ("ExecStartPre", "ExecStart", "ExecStartPost")
ESCAPE_REMEDY = f"{escapes.REMEDY}, or use a clone group"
_REVERSE_DEPENDENCIES = ("WantedBy", "RequiredBy", "BoundBy", "UpheldBy")
_REHEARSED = (
    "LoadState,FragmentPath,DropInPaths,ExecStartPre,ExecStart,EnvironmentFiles,User,DynamicUser,"
    "RootDirectory,RootImage,Triggers"
)
_COMMAND = re.compile(r"path=(\S+) ; argv\[\]=\S+(.*?) ; ignore_errors=no")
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


def escape_error(unit: str, commands: Mapping[str, str]) -> str:
    """Return why a unit's processes leave its control group, or "".

    `commands` has the text of COMMAND_PROPERTIES, and may have that of scripts by their paths.
    """
    words = escapes.container_escape("\n".join(commands.values()))
    words = words or escapes.other_manager(commands.get("ExecStart", ""))
    scripts = (text for name, text in commands.items() if name not in COMMAND_PROPERTIES)
    words = words or escapes.other_manager_in_script("\n".join(scripts))
    return words and (
        f"{unit} uses `{words}`, whose processes leave the unit, so it could run on two nodes"
    )


def diagnose_escapes(service: ServiceKey, unit: str) -> Iterator[Diagnosis]:
    """Yield an error for each way in which processes would survive a kill (rule 14.7)."""
    for name in (unit, *_property(unit, "Triggers").split()):
        commands = {each: _property(name, each) for each in COMMAND_PROPERTIES}
        for path in re.findall(r"(?<![^\s=])/\S+", commands["ExecStart"]):
            commands[path] = escapes.shell_script(path)
        if error := escape_error(name, commands):
            yield Diagnosis(service, "unit", error, ESCAPE_REMEDY)
    if unit.endswith(".socket") and _property(unit, "Accept") == "yes":
        yield Diagnosis(service, "unit", f"{unit} {ACCEPT_ERROR}", ACCEPT_REMEDY)


def _property(unit: str, name: str) -> str:
    return _systemctl("show", "--value", f"--property={name}", "--", unit).strip()


def diagnose_unit(service: ServiceKey, unit: UnitFacts) -> Iterator[Diagnosis]:
    """Yield an error if the unit cannot be loaded, else a warning for each way it autostarts."""
    if unit.load_state != "loaded":
        message = f"{unit.name} is {unit.load_state or 'unknown to systemd'} and cannot be started"
        yield Diagnosis(service, "unit", message, _load_remedy(unit))
        return
    for cause, remedy in _autostart_causes(unit):
        message = f"{cause}, so it can run on nodes where hamgr has not started it"
        yield Diagnosis(service, "unit", message, remedy, is_error=False)


def rehearse_unit(service: ServiceKey, key: str, unit: str) -> Rehearsed:
    """Return what a unit, or one that it triggers, lacks for a start. Raises TimeoutError.

    systemd keeps a loaded unit until its next reload, so its state does not show a deleted file.
    """
    if not (text := _systemctl("show", f"--property={_REHEARSED}", "--", unit)):
        raise TimeoutError("systemd does not answer")
    values = dict(line.partition("=")[::2] for line in text.splitlines())
    file = values["FragmentPath"]
    errors = []
    if values["LoadState"] != "loaded" or not os.path.exists(file):
        errors.append(
            Finding(
                f"{unit} has no valid unit file", "install it, and run `systemctl daemon-reload`"
            )
        )
    commands = [(program, *rest.split()) for program, rest in _COMMAND.findall(text)]
    environment = re.findall(r"(?m)^EnvironmentFiles=([^*?]+?) \(ignore_errors=no\)", text)
    if not (values.get("RootDirectory") or values.get("RootImage")):
        errors += filter(None, map(command_error, commands))
    errors += (
        Finding(f"{path} does not exist", "restore it") for path in environment if is_missing(path)
    )
    if (user := values.get("User", "")) and not user.isdigit() and values["DynamicUser"] != "yes":
        try:
            pwd.getpwnam(user)
        except KeyError:
            errors.append(Finding(f"user {user} does not exist", "create it"))
    found = [Diagnosis(service, key, error.cause, error.remedy) for error in errors]
    files = [file, *values.get("DropInPaths", "").split(), *environment]
    files += (path for argv in commands for path in argv[:2] if path.startswith("/"))
    for triggered in values.get("Triggers", "").split():
        other = rehearse_unit(service, key, triggered)
        found = [*found, *other.start]
        files = [*files, *other.files]
    return Rehearsed(start=found, files=files)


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
    return systemctl.attempt(*arguments, limit_s=TIMEOUT_S).stdout
