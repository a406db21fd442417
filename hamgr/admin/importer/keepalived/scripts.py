"""Translates what an instance tracks into checks, and its notify scripts into hooks."""

import re
import shlex
from collections.abc import Iterator
from typing import Any, NamedTuple

from hamgr.admin.importer.directives import Directive
from hamgr.admin.importer.draft import ConfigDraft, Table, duration
from hamgr.admin.importer.notes import InputError, Kind
from hamgr.options.secrets import is_secret

_TCP_TEST = re.compile(r"\s*<\s*/dev/tcp/([\w.-]+)/(\d+)\s*")
_NOTHING = "/bin/true"
_SHELL_SYNTAX = re.compile(r"&&|\|\|?|;|\d?[<>].*")
_PASSWORD_ARGUMENT = re.compile(
    r"(password|passwd|pwd|secret|token|_auth)=\S|\s--?pass(word|wd)?\s|authorization:"
    r"|\s(-u|--user)[ =]?\S+:\S|(mysql|mariadb)\S*\s(.*\s)?(?-i:-p)\S|redis-cli\s(.*\s)?-a\s",
    re.IGNORECASE,
)
"""The ways in which common clients take a password on their command line."""


class TrackedCheck(NamedTuple):
    """A check, with the line that tracks it."""

    name: str
    keys: dict[str, Any]
    entry: Directive


class Scripts:
    """The scripts that one node's configuration defines."""

    def __init__(self, root: Directive, default_user: list[str], draft: ConfigDraft) -> None:
        self._default_user = default_user
        self._draft = draft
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
        backup = block.take("notify_backup")
        if not backup and (backup := block.take("notify_fault") or block.take("notify_stop")):
            backup.note(Kind.CHANGED, "the script now runs whenever the node gives up the group")
        if master or backup:
            promote, demote = (
                self._notify(block, line, []) if line else _NOTHING for line in (master, backup)
            )
            yield _hook(f"notify_master and notify_backup of {block.value}", promote, demote)
        if generic := block.take("notify"):
            is_group = block.keyword == "vrrp_sync_group"
            kind, number = ("GROUP", 0) if is_group else ("INSTANCE", priority)
            promote, demote = (
                self._notify(block, generic, [kind, block.value, state, str(number)])
                for state in ("MASTER", "BACKUP")
            )
            generic.note(Kind.CHANGED, "the state is MASTER or BACKUP, and the priority is fixed")
            yield _hook(f"notify of {block.value}", promote, demote)

    def _notify(self, block: Directive, line: Directive, appended: list[str]) -> str:
        line.note(
            Kind.CHANGED,
            "the script must exit with status 0 within 30 s, or else the service has failed",
        )
        return shlex.join([*self._command(block, line, [], line.arguments[1:]), *appended])

    def _script(self, definition: Directive) -> dict[str, Any]:
        script = definition.take("script")
        user = line.arguments if (line := definition.take("user")) else []
        if script is None:
            definition.discard(Kind.DROPPED, "it names no script")
            return {}
        interval = definition.take_number("interval", 1)
        if match := _TCP_TEST.fullmatch(script.value):
            target = {"tcp": f"{match[1]}:{match[2]}"}
        else:
            command = self._command(definition, script, script.arguments[1:], user)
            target = {"command": shlex.join(command)}
            definition.note(
                Kind.CHANGED,
                "without the drop-in hamgr.hooks.conf, it cannot read the files of other users; "
                "`ss -p` also needs the line CAP_SYS_PTRACE enabled there",
            )
        return target | {
            "interval": duration(max(interval, 0.1)),
            "timeout": duration(definition.take_number("timeout", 0) or max(interval, 0.1)),
            "rise": int(definition.take_number("rise", 1)),
            "fall": int(definition.take_number("fall", 1)),
        }

    def _command(
        self, owner: Directive, line: Directive, arguments: list[str], user: list[str]
    ) -> list[str]:
        """Return the command of a line. One with a password is moved to a secret shell script."""
        try:
            command = [*shlex.split(line.value), *arguments]
        except ValueError as error:
            raise InputError(line.location, f"cannot split the command: {error}") from None
        if not command:
            raise InputError(line.location, "the command is empty; name a program")
        if any(map(_SHELL_SYNTAX.fullmatch, command)):
            line.note(Kind.CHANGED, "hamgr runs it without a shell; move it to a script")
        text = " ".join(command)
        if not command[0].startswith("/"):
            command.insert(0, "/usr/bin/env")
        command = self._as_user(line, command, user)
        if not (is_secret("", text) or _PASSWORD_ARGUMENT.search(text)):
            return command
        script = f'exec {shlex.join(command)} "$@"'
        path = self._draft.add_secret(f"{owner.value}.{line.keyword}.sh", script)
        line.note(
            Kind.SECRET,
            f"the command has a password; move it to the shell script {path} with mode 0600, or "
            "use --secrets-dir",
        )
        return ["/bin/sh", path]

    def _as_user(self, line: Directive, command: list[str], user: list[str]) -> list[str]:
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
    if not re.fullmatch(r"(weight \S+( (no)?reverse)?)?", " ".join(entry.arguments)):
        entry.note(Kind.DROPPED, "only the first name and its weight are used; write one per line")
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
    service.set("after_vips", value=True, comment="Keepalived adds the VIPs first")
    return service
