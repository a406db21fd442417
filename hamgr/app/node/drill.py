"""The restore drill: a job that tests the backups by restoring them into an isolated instance.

Usage: python -m hamgr.app.node.drill NAME

It runs as root on the node of the database's primary.
"""

import filecmp
import heapq
import math
import os
import pwd
import random
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.restic import MissingRepository
from hamgr.app.node import copy as copies
from hamgr.app.node.applied import RUN_DIR, read_application
from hamgr.app.node.copy import AppCopy
from hamgr.app.node.database_client import query_as_owner
from hamgr.app.node.file_walk import walk_files
from hamgr.app.node.mirror import as_user
from hamgr.app.node.progress import show
from hamgr.app.node.repository import FILES, AppRepository
from hamgr.app.node.second_repository import PROVE
from hamgr.app.secrets import AppError
from hamgr.client import agent, jobs
from hamgr.config.apps.application import (
    DATABASE_PASSWORD,
    FILES_JOB,
    SECOND_REPOSITORY_JOB,
    Application,
)
from hamgr.config.schema import Config
from hamgr.model.errors import HamgrError
from hamgr.model.jobs import RunState, job_unit_name
from hamgr.options.times import format_time
from hamgr.status.formatting import format_duration
from hamgr.waiting import ProgressDeadline

SAMPLE = 50
FIRST_BACKUP_S = 600
"""How long a drill waits for the first backup, without the time for which that is running."""
_POLL_S = 10


def drill(copy: AppCopy) -> str:
    """Restore the application's current state from the backups into `copy`, and test the result.

    The caller must have entered `copy.created()`. Returns a summary for the operator.
    """
    app = copy.app
    target = math.ceil(time.time())
    time.sleep(max(0.0, target - time.time()))
    files_s = _duration(lambda: copy.restore_files(target, accepts_version=True))
    database_s = _duration(lambda: copy.restore_database(target))
    for name in app.saved_directories:
        _find_named_file(copy, name)
    with as_user(pwd.getpwnam(app.user)):
        # Compare the restored files with production's mount. The backup may have read this node's
        # replica directly from the disk, but only the mount shows what the application sees.
        sample = sample_files(copy.files)
        equal = sum(_compare(copy.files / name, Path(app.files, name), target) for name in sample)
    is_started = not copies.obstacle(app)
    start_s = _duration(copy.start) if is_started else 0
    verdict = "passed the health check" if is_started else "cannot be started, as it has a unit"
    return (
        f"a copy of {app.name} as of {format_time(target)} {verdict}; {equal} files compared; a "
        f"restore would take about {format_duration(max(files_s, database_s) + start_s)} if few "
        "files differ"
    )


def sample_files(directory: Path) -> list[Path]:
    """Return the relative paths of up to SAMPLE random files below `directory`.

    Symbolic links are omitted, because their targets need not be in the backup.
    """
    paths = (file.path for file in walk_files(directory))
    return [Path(path) for path in heapq.nsmallest(SAMPLE, paths, key=lambda _: random.random())]


def _find_named_file(copy: AppCopy, directory: str) -> None:
    """Raise AppError if a sample file that the restored database refers to was not restored."""
    app = copy.app
    if query := app.profile.directory[directory].sample:
        with copy.network():
            name = query_as_owner(app, copy.secrets.value(DATABASE_PASSWORD), app.render(query))
        path = f"{directory}/{name}"
        if not name or (copy.files / path).exists():
            return
        # Raise OSError unless the shared files are mounted and answer. The file would otherwise
        # seem to be lost, and the operator would be advised to delete its row.
        os.stat(f"{app.files}/{directory}")
        with suppress(FileNotFoundError, NotADirectoryError):
            os.stat(f"{app.files}/{path}")
            raise AppError(f"the backups lack the file {path} of a row", "run `hamgr app backup`")
        raise AppError(
            f"production and the latest backup lack the file {path} of a row",
            "take it from `hamgr app restore --copy`, or delete the row",
        )


def _compare(restored: Path, present: Path, target: float) -> bool:
    """Return whether a restored file equals production's.

    Raises AppError if they differ although the production file, `present`, has not changed since
    the Unix time `target`.
    """
    with suppress(FileNotFoundError):
        if filecmp.cmp(restored, present, shallow=False):
            return True
        if present.stat().st_ctime < target:
            raise AppError(f"the backup of {present} has another content", "run `hamgr app backup`")
    return False


def _await_first_backup(config: Config, app: Application) -> None:
    """Wait until the files have a backup: a drill can start before the first backup has ended."""
    if not app.is_installed:
        raise AppError(f"{app.name} is not installed", "run `hamgr app install`")

    def is_missing() -> bool:
        with suppress(MissingRepository):
            return not AppRepository.open(config, app).part(FILES)
        return True

    deadline = ProgressDeadline(FIRST_BACKUP_S)
    while app.saved_directories and is_missing():
        if deadline.has_passed(None, time.monotonic(), is_working=_is_saving_files(app)):
            return
        time.sleep(_POLL_S)


def _is_saving_files(app: Application) -> bool:
    """Return whether a backup of the files runs, and its predecessor has not failed."""
    with suppress(agent.AgentError):
        for job in agent.status(RUN_DIR).jobs:
            if job.group == app.group("backup") and job.name == FILES_JOB:
                return not job.failure and any(run.state is RunState.RUNNING for run in job.runs)
    return False


def _prove_second_repository(app: Application) -> None:
    show("comparing the second repository")
    run = jobs.run(RUN_DIR, app.group("backup"), SECOND_REPOSITORY_JOB, (PROVE,))
    if run.state is not RunState.SUCCEEDED:
        raise AppError(f"the restore works, but the second repository is unproven: {run.message}")


def _duration(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def main(name: str) -> None:
    """Run the drill, and print its result as the last line. Exit with status 1 on failure."""
    os.nice(10)
    try:
        config, app, secrets = read_application(name)
        _await_first_backup(config, app)
        copy = AppCopy(config=config, app=app, secrets=secrets, progress=show, kind="drill")
        copies.remove(app, copy.kind)
        with copy.created(job_unit_name(os.environ["HAMGR_GROUP"], os.environ["HAMGR_JOB"])):
            result = drill(copy)
        if app.backup and app.backup.second:
            _prove_second_repository(app)
            result += "; the second repository has the same contents"
        show(result)
    except (HamgrError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1])
