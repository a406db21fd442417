"""The work that a procedure can ask of another node, as typed requests and results (rule 35.12).

`app.cluster.calls` sends a request, and `app.node.task_runner` executes it. Unless its class says
otherwise, a task runs on the node of the database's primary, and is repeated after an interruption.
During an adoption, the primary stays on the old server, so tasks run there. Requests and results
must contain no secret.
"""

from typing import ClassVar, Generic, TypeVar

from msgspec import Struct

from hamgr.config.apps.application import FILES_JOB, TASK_JOB
from hamgr.config.apps.table import StoredRelease

ResultT = TypeVar("ResultT")
ORDER_OPTION = "--order"
"""The command-line option that tells a job which task to execute. Its value is the ID of a
`TaskOrder`, which the job reads from the checkpoint of the running operation."""


class NodeTask(Struct, Generic[ResultT], frozen=True, tag=True, forbid_unknown_fields=True):
    """A request for work on one node. `ResultT` is the type of the result that the node returns."""

    group_suffix: ClassVar[str] = "db"
    job: ClassVar[str] = TASK_JOB
    """The job that executes the task. Two runs of a job never overlap, even on different nodes."""
    is_repeatable: ClassVar[bool] = True


# ---- Installation


class InitializeData(NodeTask[bool], frozen=True):
    """Creates and fills the database. Returns False if it has kept an existing one instead."""


class CreateRepository(NodeTask[None], frozen=True):
    """Creates the repository for the backups of the files, unless it exists."""


class SetReportingLogin(NodeTask[None], frozen=True):
    """Opens the read-only login with the stored password, or locks it and ends its sessions."""

    is_open: bool


# ---- Adoption


class ResumeOldInstallation(NodeTask[None], frozen=True):
    """Starts the old installation again.

    The task fails if the new installation may have served users, because the old installation lacks
    their uploads.
    """


class AddLogin(NodeTask[None], frozen=True):
    """Gives the new servers a database login, and waits until the pooler accepts it."""


class CopyOldFiles(NodeTask[None], frozen=True):
    """Copies the files of the old installation, which keeps serving."""


class CompareAnswers(NodeTask[list[str]], frozen=True):
    """Sends the same requests to the old installation and to the new servers on `nodes`.

    Returns a message for each difference between the answers.
    """

    nodes: tuple[str, ...]


class StopOldInstallation(NodeTask[None], frozen=True):
    """Stops the old installation so that no reboot starts it, and completes the copy of its files.

    Recently changed files are copied before the stop, to keep the downtime short. If the task is
    repeated after an interruption, it first starts the old installation again, so that users can
    work while it compares all files with their copies.
    """


# ---- Restore


class FileSelection(Struct, frozen=True, kw_only=True):
    """Selects the backed-up state of the files that a restore brings back."""

    label: str
    """Identifies this restore in the name of its working directory on the shared file system."""
    target: float | None
    """The Unix time to restore, or None for the latest backup."""
    accepts_version: bool = False
    """Whether to restore data even if another version of the application has written it."""
    needs_later_backup: bool = False
    """Whether the restore requires a backup of the files from after `target`. Normally the present
    files can be used instead, but not after an unfinished command that may have replaced them."""
    snapshot: str = ""
    """The ID of a backup to restore exactly, or "" to select the files by `target`. The application
    must have been stopped ever since this backup was taken."""


class CompareVersion(NodeTask[None], frozen=True):
    """Fails if the application's version at the time `target` differs from the installed version.

    `target` is a Unix time, or None for the latest backup.
    """

    target: float | None


class StageFiles(NodeTask[None], frozen=True):
    """Restores the files into a working directory, and leaves the files in use unchanged.

    It first checks that the backup belongs to the installed version of the application.
    """

    files: FileSelection


class ReplaceFiles(NodeTask[str], frozen=True):
    """Replaces the files in use with the restored files, and returns notes for the operator.

    If `StageFiles` has not run, this task first restores the files from the backup.
    """

    files: FileSelection


class ReturnFiles(NodeTask[None], frozen=True):
    """Undoes as much of `ReplaceFiles` as has been done, which may be nothing."""

    files: FileSelection


class DiscardStagedFiles(NodeTask[None], frozen=True):
    """Deletes restored files that were never put into place, also those of earlier restores.

    The former files that a restore has replaced are kept.
    """


class SetPassword(NodeTask[None], frozen=True):
    """Sets the application's current password in a restored database, and waits until it works."""


class RevokeAccess(NodeTask[None], frozen=True):
    """Locks the database's logins whose passwords hamgr does not set, and ends stored sessions."""


# ---- Upgrade


class RehearseUpgrade(NodeTask[int | None], frozen=True):
    """Tries an upgrade and its reversal on a temporary instance, restored from the backups.

    Returns the total seconds that the installation, the migration and the start took. If the
    application cannot run as such an instance, the task fails if `migrates` is set, and otherwise
    returns None.
    """

    release: StoredRelease
    migrates: bool


class BackUpFiles(NodeTask[str], frozen=True):
    """Backs up the application's directories, and returns the snapshot's ID, or "" without one.

    Unlike a scheduled backup, it runs at normal priority, because users are waiting.
    """

    group_suffix = "backup"
    job = FILES_JOB


class MigrateData(NodeTask[None], frozen=True):
    """Runs the profile's migration, at most once: a second run could damage half-migrated data."""

    is_repeatable = False
