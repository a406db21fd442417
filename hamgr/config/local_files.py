"""Checks of the local files that a configuration names: secrets and commands."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, structs

from hamgr.config.schema import Config, Job
from hamgr.options.issues import Issues, KeyPath
from hamgr.options.permissions import anyone_can_create, unsafe_arguments, unsafe_command
from hamgr.options.secrets import SecretFileError, read_secret
from hamgr.options.values import Command


def check_service_secrets(config: Config, issues: Issues) -> None:
    """Warn about each secret of a service or a job that this machine cannot read.

    This is no error, because only the nodes of the service's group need the file.
    """
    for name, group in config.group.items():
        for kind in ("service", "job"):
            for path, table in issues.items(("group", name, kind), getattr(group, kind)):
                for key, file in table.secrets.items():
                    try:
                        read_secret(file)
                    except SecretFileError as error:
                        text = f"the {kind} cannot start on this node: {error}"
                        issues.warn((*path, "secrets", key), text)


def missing_web_files(config: Config) -> Iterator[str]:
    """Yield the missing files of `hamgr web`. Without them, no alert could report the mistake."""
    for key, file in (
        ("alerts.urls_file", config.alerts.urls_file),
        ("alerts.command", config.alerts.command[0] if config.alerts.command else ""),
        ("web.cert_file", config.web.cert_file),
        ("web.key_file", config.web.key_file),
        ("web.password_file", config.web.password_file),
    ):
        # systemd passes the files to `hamgr web`, so the agent need not have access to them.
        with suppress(PermissionError):
            if file.startswith("/") and not Path(file).is_file():
                yield f"{key}: {file} is missing; install it on every node, or correct the path"


def check_commands(config: Config, issues: Issues) -> None:
    """Report each command that an unprivileged user could replace."""
    for path, command in _commands(config, ()):
        if problem := unsafe_command(command):
            issues.error(path, f"hamgr refuses to run this command as root: {problem}")
        elif problem := unsafe_arguments(command):
            # Other commands still run, because a stop often names the service's own PID file.
            report = issues.refuse if path[2:3] == ("job",) else issues.warn
            report(path, f"root would use a file that another user controls: {problem}")
        elif command[0].startswith("/") and anyone_can_create(command[0]):
            issues.warn(
                path,
                f"{command[0]} is missing, and any user could create it, so that hamgr would "
                "refuse to run it; use a directory that only root can write to",
            )


def _commands(value: object, path: KeyPath) -> Iterator[tuple[KeyPath, Command]]:
    match value:
        case Command():
            yield path, value
        case Job() if value.user != "root":
            pass  # An application's user usually owns its scripts.
        case Struct():
            for info in structs.fields(value):
                is_inlined = info.name == getattr(value, "INLINE", "")
                here = path if is_inlined else (*path, info.encode_name)
                yield from _commands(getattr(value, info.name), here)
        case dict():
            for key, item in value.items():
                yield from _commands(item, (*path, key))
        case tuple():
            for index, item in enumerate(value):
                yield from _commands(item, (*path, index))
