"""The options of `hamgr app configure` for the application's own options and restricted paths."""

import ast
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from hamgr import programs
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.options import with_options
from hamgr.config.apps.application import OPTION_PREFIX, Application
from hamgr.config.apps.options import CODE
from hamgr.config.apps.profile import PHP, PYTHON

_SYNTAX_CHECK_S = 30.0


def _restrictions(_: object, __: object, texts: tuple[str, ...]) -> dict[str, list[str]]:
    keys: dict[str, list[str]] = {}
    for path, separator, networks in (text.partition("=") for text in texts):
        if not (path and separator):
            raise click.BadParameter("write PATH=NETWORKS, such as /xmlrpc=10.0.0.0/24")
        keys.setdefault(f"restrict.{path}", []).extend(networks.replace(",", " ").split())
    return keys


restrict_option = click.option(
    "--restrict",
    multiple=True,
    metavar="PATH=NETWORKS",
    callback=_restrictions,
    help="Admit only these networks, separated by commas, to a path. Repeatable.",
)
option_changes = with_options(
    click.option(
        "--secret-option",
        multiple=True,
        metavar="NAME[=FILE]",
        help="Set a secret option of the application from a file or standard input. Repeatable.",
    ),
    click.option(
        "--options-file",
        type=click.Path(exists=True, dir_okay=False),
        help="PHP or Python code for the application's settings. /dev/null removes it.",
    ),
    restrict_option,
    click.option(
        "--unset",
        multiple=True,
        metavar="KEY",
        help="Remove options.NAME, settings.NAME or restrict.PATH. Repeatable.",
    ),
)


@dataclass(frozen=True, kw_only=True)
class OptionChanges:
    """The values of `option_changes`. The methods raise AppError and OSError."""

    secret_option: Sequence[str]
    options_file: str | None
    restrict: Mapping[str, list[str]]
    unset: Sequence[str]

    def keys_for(self, app: Application) -> dict[str, object]:
        """Return the keys to set in the [app] table. None removes a key."""
        table = app.table
        present = [f"options.{name}" for name in (*table.options, *table.secret_options)]
        present += (f"settings.{name}" for name in table.settings)
        present += (f"restrict.{path}" for path in table.restrict)
        for key in {*self.unset} - {*present}:
            raise AppError(f"{key} is not set", f"these are: {', '.join(present) or 'none'}")
        added = [each.partition("=")[0] for each in self.secret_option]
        kept = [name for name in table.secret_options if f"options.{name}" not in self.unset]
        keys: dict[str, object] = dict.fromkeys([*self.unset, *(f"options.{n}" for n in added)])
        if {*kept, *added} != {*table.secret_options}:
            keys["secret_options"] = sorted({*kept, *added})
        return {**keys, **self.restrict}

    def secrets_for(self, app: Application) -> dict[str, str]:
        """Read the new entries of `AppSecrets.values`."""
        values = {}
        for name, _, file in (each.partition("=") for each in self.secret_option):
            values[OPTION_PREFIX + name] = _read_secret(name, file)
        if self.options_file:
            values[CODE] = _read_code(app, self.options_file)
        return values


def _read_secret(name: str, file: str) -> str:
    if file not in ("", "-"):
        try:
            return Path(file).read_text().rstrip("\r\n")
        except (OSError, UnicodeError):
            # Do not repeat the argument, which may be the password itself.
            raise AppError(
                f"the file for {name} cannot be read", "name a text file that contains the value"
            ) from None
    if screen.is_interactive():
        return str(click.prompt(f"{name} (hidden)", hide_input=True))
    return sys.stdin.readline().rstrip("\r\n")


def _read_code(app: Application, file: str) -> str:
    """Refuse a syntax error, which would stop the application on all nodes."""
    language = app.profile.options.format
    if language not in (PHP, PYTHON):
        raise AppError("this application's settings are not code", "use --set options.NAME=VALUE")
    try:
        code = Path(file).read_text(encoding="utf-8-sig")
        if language == PYTHON:
            ast.parse(code, file)
    except (SyntaxError, ValueError) as error:
        raise AppError(f"{file} is not valid: {error}", "correct it") from None
    if language == PHP and not app.image():
        script = "<?php " + code.lstrip().removeprefix("<?php")
        result = programs.run(("php", "-n", "-l"), limit_s=_SYNTAX_CHECK_S, input=script)
        if not result.ok:
            raise AppError(f"{file} is not valid: {' '.join(result.stdout.split())}", "correct it")
    return code
