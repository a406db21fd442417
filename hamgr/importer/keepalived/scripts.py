"""Translates what an instance tracks into checks, and its notify scripts into hooks."""

import re
import shlex
from collections.abc import Iterator
from typing import Any, NamedTuple

from hamgr.importer.directives import Directive
from hamgr.importer.draft import Table, duration
from hamgr.importer.notes import InputError, Kind

_TCP_TEST = re.compile(r"\s*<\s*/dev/tcp/([\w.-]+)/(\d+)\s*")
_NOTHING = "/bin/true"


class TrackedCheck(NamedTuple):
    """A check, with the line that tracks it."""

    name: str
    keys: dict[str, Any]
    entry: Directive


class Scripts:
    """The scripts that one node's configuration defines."""

    def __init__(self, root: Directive, default_user: list[str]) -> None:
        self._default_user = default_user
        self._definitions = {
            (block.keyword, block.value): block
            for block in root.children
            if block.keyword in ("vrrp_script", "vrrp_track_process")
        }

    def tracked(self, block: Directive) -> Iterator[TrackedCheck]:
        """Yield the checks for the scripts and processes that an instance or group tracks."""
        for keyword, kind in (
            ("track_script", "vrrp_script"),
            ("track_process", "vrrp_track_process"),
        ):
            for entry in block.take_entries(keyword):
                definition = self._definitions.get((kind, entry.keyword))
                if definition is None:
                    entry.note(Kind.DROPPED, f"no {kind} has this name")
                    continue
                definition.handled = True
                is_script = kind == "vrrp_script"
                keys = self._script(definition) if is_script else _process(definition)
                default = definition.take("weight")
                weight = tracking_weight(entry, default.tokens if default else [])
                if keys and weight is not None:
                    keys |= {"weight": weight} if weight else {}
                    yield TrackedCheck(entry.keyword, keys, entry)

    def notifications(self, block: Directive, priority: int) -> Iterator[Table]:
        """Yield the hook services for the notify scripts of an instance or sync group."""
        master = block.take("notify_master")
        backup = block.take("notify_backup") or block.take("notify_fault", "notify_stop")
        if master or backup:
            promote, demote = (
                self._notify(line, []) if line else _NOTHING for line in (master, backup)
            )
            yield _hook(f"notify_master and notify_backup of {block.value}", promote, demote)
        if generic := block.take("notify"):
            is_group = block.keyword == "vrrp_sync_group"
            kind, number = ("GROUP", 0) if is_group else ("INSTANCE", priority)
            promote, demote = (
                self._notify(generic, [kind, block.value, state, str(number)])
                for state in ("MASTER", "BACKUP")
            )
            generic.note(Kind.CHANGED, "the state is MASTER or BACKUP, and the priority is fixed")
            yield _hook(f"notify of {block.value}", promote, demote)

    def _notify(self, line: Directive, appended: list[str]) -> str:
        line.note(
            Kind.CHANGED,
            "the script must exit with status 0 within 30 s, or else the service has failed",
        )
        return shlex.join([*self._command(line, line.arguments[1:]), *appended])

    def _script(self, definition: Directive) -> dict[str, Any]:
        script, user = definition.take("script"), definition.take("user")
        if script is None:
            definition.discard(Kind.DROPPED, "it names no script")
            return {}
        interval = definition.take_number("interval", 1)
        if match := _TCP_TEST.fullmatch(script.value):
            target = {"tcp": f"{match[1]}:{match[2]}"}
        else:
            command = self._command(script, user.arguments if user else [])
            target = {"command": shlex.join([*command, *script.arguments[1:]])}
        return target | {
            "interval": duration(max(interval, 0.1)),
            "timeout": duration(definition.take_number("timeout", 0) or max(interval, 0.1)),
            "rise": int(definition.take_number("rise", 1)),
            "fall": int(definition.take_number("fall", 1)),
        }

    def _command(self, line: Directive, user: list[str]) -> list[str]:
        try:
            command = shlex.split(line.value)
        except ValueError as error:
            raise InputError(line.location, f"cannot split the command: {error}") from None
        if not command:
            raise InputError(line.location, "the command is empty; name a program")
        if not command[0].startswith("/"):
            command.insert(0, "/usr/bin/env")
        name, *group = user or self._default_user or ["root"]
        if name == "root":
            return command
        line.note(
            Kind.CHANGED,
            f"runuser runs it as {name}, which needs the capabilities drop-in "
            "(docs/reference/systemd-units.md)",
        )
        options = ["-u", name, *(["-g", group[0]] if group else [])]
        return ["/usr/sbin/runuser", *options, "--", *command]


def tracking_weight(entry: Directive, default: list[str]) -> int | None:
    """Return the weight of a tracking line, or None after noting that it cannot be translated."""
    tokens = entry.arguments if "weight" in entry.arguments[:-1] else default
    if "reverse" in tokens:
        entry.note(Kind.DROPPED, "hamgr cannot reverse a weight; invert the test in a check")
        return None
    return int(entry.number(tokens[tokens.index("weight") + 1])) if "weight" in tokens[:-1] else 0


def interface_check(entry: Directive, weight: int) -> TrackedCheck:
    """Return the check for a weighted interface, because `track_interfaces` has no weights."""
    command = shlex.join(["/bin/grep", "-qx", "1", f"/sys/class/net/{entry.keyword}/carrier"])
    keys = {"command": command, "interval": "1s", "rise": 1, "fall": 1, "weight": weight}
    return TrackedCheck(f"carrier-{entry.keyword}", keys, entry)


def _process(definition: Directive) -> dict[str, Any]:
    process = definition.take("process")
    if process is None or process.arguments[1:]:
        definition.discard(Kind.DROPPED, "only a process name without arguments can be translated")
        return {}
    process.note(Kind.CHANGED, "pgrep looks for the process every second")
    command = shlex.join(["/usr/bin/pgrep", "-x", process.value])
    return {"command": command, "interval": "1s", "rise": 1, "fall": 1}


def _hook(origin: str, promote: str, demote: str) -> Table:
    service = Table(origin, {"name": "notify", "promote": promote, "demote": demote})
    service.set("after_vips", True, "Keepalived adds the VIPs first")
    return service
