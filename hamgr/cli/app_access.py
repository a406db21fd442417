"""What the subcommands of `hamgr app` share."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from hamgr.admin.changes.configuration import StateUnknown
from hamgr.app.drafts.changes import AppChanges
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.options import EXIT_REFUSED, EXIT_UNKNOWN
from hamgr.client.agent import AgentDown
from hamgr.config.apps.application import Application
from hamgr.config.schema import Config
from hamgr.model.errors import Finding, HamgrError

STEP_S = 600
name_argument = click.argument("name", default="")


@contextmanager
def app_changes(run_dir: Path, timeout_s: float = STEP_S) -> Iterator[AppChanges]:
    """Yield the access to the cluster, and exit with a message after an error."""
    try:
        yield AppChanges(run_dir, timeout_s, lambda step: screen.echo(f"  {step}"))
    except (StateUnknown, AgentDown) as error:
        remedy = error.remedy or "repeat this command when `hamgr status` works"
        screen.fail(str(Finding(error.cause, remedy)), EXIT_UNKNOWN)
    except (HamgrError, OSError) as error:
        screen.fail(error, EXIT_REFUSED)


def select(config: Config, name: str) -> Application:
    """Return the application with this name, or the only one. Raises AppError."""
    matches = [each for each in config.app if name in ("", each)]
    if len(matches) != 1:
        hint = f"write {' or '.join(config.app)}" if config.app else "run `hamgr app install`"
        raise AppError(f"{name or 'NAME'} does not name one application; {hint}")
    return config.application(matches[0])


def installed(config: Config, name: str) -> Application:
    """Like `select`, and also refuse an unfinished installation."""
    if not (found := select(config, name)).is_installed:
        raise AppError(
            f"{found.name} is not installed; run `hamgr app install --name {found.name}`"
        )
    return found
