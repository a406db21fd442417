"""Options and exit statuses shared by several commands."""

import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from hamgr.cli import completion
from hamgr.client.agent import RUN_DIR

CONFIG = Path("/etc/hamgr/hamgr.toml")
STATE_DIR = Path("/var/lib/hamgr")

EXIT_OK = 0
EXIT_REFUSED = 1
EXIT_UNKNOWN = 3

Command = Callable[..., None]
Option = Callable[[Command], Command]


def with_options(*options: Option) -> Option:
    """Return a decorator that adds options and arguments, in the order of the help text."""

    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def path_option(flag: str, default: Path, envvar: str, help: str) -> Option:
    """Return an option for a file or directory that the user may be unable to read."""
    return click.option(
        flag,
        type=click.Path(path_type=Path, readable=False),
        default=default,
        envvar=envvar,
        show_default=True,
        show_envvar=True,
        help=help,
    )


def seconds_option(help: str, default: float, lowest: float, highest: float | None) -> Option:
    """Return the option --timeout."""
    return click.option(
        "--timeout",
        type=click.FloatRange(lowest, highest),
        metavar="SECONDS",
        default=default,
        show_default=True,
        help=help,
    )


def node_option(help: str, *names: str) -> Option:
    """Return an option, by default --node, whose value is the name of a node or empty."""
    return click.option(
        *(names or ["--node"]),
        default="",
        metavar="NODE",
        shell_complete=completion.nodes,
        help=help,
    )


down_option = click.option(
    "--down",
    multiple=True,
    metavar="NODE",
    shell_complete=completion.nodes,
    help="Confirm that NODE is powered off. Required for each unreachable node.",
)
run_dir_option = path_option(
    "--run-dir", RUN_DIR, "HAMGR_RUN_DIR", "Directory of the agent's control socket."
)
config_option = path_option(
    "--config",
    CONFIG,
    "HAMGR_CONFIG",
    "Configuration file, read if the command must work without the agent.",
)
json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print JSON, one object per line."
)
yes_option = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
force_option = click.option(
    "--force",
    is_flag=True,
    help="Proceed even if a majority, a required replica or the last good copy is lost.",
)
timeout_option = seconds_option(
    "How long to wait. An operation that times out may still complete.", 60, 1, 3600
)
file_argument = click.argument(
    "file", type=click.Path(path_type=Path, readable=False), default=CONFIG, envvar="HAMGR_CONFIG"
)


def assignments(_: object, __: object, texts: tuple[str, ...]) -> dict[str, Any]:
    """Convert the values of an option such as --set. Raises click.BadParameter."""
    values = {}
    for key, separator, value in (text.partition("=") for text in texts):
        if not key or not separator:
            raise click.BadParameter("write KEY=VALUE, such as settings.workers=4")
        values[key] = _assigned_value(key, value)
    return values


def _assigned_value(key: str, text: str) -> object:
    """Return the TOML value in `text`, or `text` itself if that would lose what was typed.

    For example, TOML reads 1.10 as 1.1 and 0x10 as 16, which an application may treat differently.
    """
    try:
        # Parse an inline table, in which a "#" after the value is an error instead of a comment.
        [value] = tomllib.loads(f"table = {{ value = {text} }}")["table"].values()
    except ValueError:
        return text
    match value:
        case str() | bool():
            return value
        # The limit excludes inf and nan, and the integers that PHP would round.
        case int() | float() if str(value) == text and abs(value) < 2**63:
            return value
        # An application's option is a scalar, so brackets are part of its text.
        case list() | dict() if not key.startswith("options."):
            return value
    return text
