"""The job that raises an alert, by failing, if the latest weekly point cannot be restored.

Usage: python -m hamgr.app.node.point_check NAME [accept]

A *weekly point* is a Sunday at 04:00 UTC, which stays restorable after other backups have expired.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from hamgr.admin import backups
from hamgr.app.node.applied import RUN_DIR, STATE_DIR, read_application
from hamgr.app.node.history_protection import ACCEPT
from hamgr.app.node.progress import show
from hamgr.app.node.repository import AppRepository
from hamgr.app.secrets import AppError
from hamgr.client.database import DatabaseClient
from hamgr.config.apps.application import POINT_JOB, Application
from hamgr.config.schema import Config
from hamgr.files import write_file
from hamgr.model.database.backups import Period, TaskKind
from hamgr.model.errors import HamgrError
from hamgr.options.restore_points import WEEK_S, next_point
from hamgr.options.times import format_time

_DELAY_S = 6 * 3600
"""The seconds between a weekly restore point and its check. The delay lets the backups that cover
the point finish first."""


def is_missed(point: int, parts: Sequence[Sequence[Period]]) -> bool:
    """Return whether the Unix time `point` is in a gap of the database's or the files' backups.

    `parts` has two lists of recoverable periods: the database's and the files'. A time before a
    list's first period does not count as a gap.
    """
    return any(
        any(each.start <= point for each in periods)
        and not any(each.start <= point <= each.end for each in periods)
        for periods in parts
    )


def _require_point(config: Config, app: Application, point: int) -> None:
    repository = AppRepository.open(config, app)
    if not 0 < repository.configured_at < point:
        return
    database = DatabaseClient.find(RUN_DIR, app.group("db"))
    task = backups.new_task(TaskKind.LIST)
    listed, _ = backups.complete(database, backups.acting_member(database), task)
    files = repository.periods() if app.saved_directories else []
    if is_missed(point, (listed.periods, files)):
        raise AppError(
            f"the weekly point {format_time(point)} is in a gap of the backups",
            "keep the result of `hamgr app export` in its place, and run "
            f"`hamgr job run {app.group('backup')}/{POINT_JOB} {ACCEPT}`",
        )


def main(name: str, *arguments: str) -> None:
    """Run the job. Exit with status 1 on failure."""
    point = next_point(time.time() - _DELAY_S) - WEEK_S
    settled_file = STATE_DIR / f"point-{name}"
    try:
        is_settled = ACCEPT in arguments
        with suppress(FileNotFoundError):
            is_settled = is_settled or settled_file.read_text() == str(point)
        if not is_settled:
            config, app, _ = read_application(name)
            _require_point(config, app, point)
        write_file(settled_file, str(point).encode())
    except (HamgrError, OSError) as error:
        sys.exit(str(error))
    show(f"the next point to check is {format_time(point + WEEK_S)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
