"""Options and exit statuses shared by several commands."""

import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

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


run_dir_option = click.option(
    "--run-dir",
    type=click.Path(path_type=Path, readable=False),
    default=RUN_DIR,
    envvar="HAMGR_RUN_DIR",
    show_default=True,
    show_envvar=True,
    help="Directory of the agent's control socket.",
)
config_option = click.option(
    "--config",
    type=click.Path(path_type=Path, readable=False),
    default=CONFIG,
    envvar="HAMGR_CONFIG",
    show_default=True,
    show_envvar=True,
    help="Configuration file, read if the command must work without the agent.",
)
json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print JSON, one object per line."
)
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
force_option = click.option(
    "--force",
    is_flag=True,
    help="Proceed even if a majority, a required replica or the last good copy is lost.",
)
timeout_option = click.option(
    "--timeout",
    type=click.FloatRange(1, 3600),
    metavar="SECONDS",
    default=60,
    show_default=True,
    help="How long to wait. An operation that times out may still complete.",
)
file_argument = click.argument(
    "file", type=click.Path(path_type=Path, readable=False), default=CONFIG, envvar="HAMGR_CONFIG"
)


def assignments(_: click.Context, __: click.Parameter, texts: tuple[str, ...]) -> dict[str, Any]:
    """Convert the values of an option such as --set. Raises click.BadParameter."""
    values = {}
    for key, separator, value in (text.partition("=") for text in texts):
        if not key or not separator:
            raise click.BadParameter("write KEY=VALUE, such as settings.workers=4")
        try:
            values[key] = tomllib.loads(f"value = {value}")["value"]
        except ValueError:
            values[key] = value
    return values
