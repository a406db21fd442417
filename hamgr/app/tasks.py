"""The work that a procedure can ask of another node, as typed requests and results (rule 35.12).

`app.cluster.calls` sends a request, and `app.node.task_runner` executes it. By default, a task runs
on the node of the database's primary, and is repeated after an interruption. During an adoption,
that node is the machine being adopted. Requests and results must contain no secret.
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
    """Creates and fills the database. Returns False if an existing database was kept instead."""


class CreateRepository(NodeTask[None], frozen=True):
    """Creates the repository for the backups of the files, unless it exists."""


class SetReportingLogin(NodeTask[None], frozen=True):
    """Enables the read-only database login if `is_open`, or else locks it and ends its sessions."""

    is_open: bool


# ---- Adoption


class ResumeOldInstallation(NodeTask[None], frozen=True):
    """Starts the original installation again, after an adoption has stopped it.

    The task fails if users may already have worked under hamgr, because the original installation
    lacks the files that they uploaded.
    """


class AddLogin(NodeTask[None], frozen=True):
    """Creates the database login for hamgr's application servers, and waits until it works."""


class CopyOldFiles(NodeTask[None], frozen=True):
    """Copies the files of the installation being adopted, while users keep working."""


class CompareAnswers(NodeTask[list[str]], frozen=True):
    """Sends the same HTTP requests to the installation being adopted and to `nodes`.

    Returns a message for each difference between the answers.
    """

    nodes: tuple[str, ...]


class StopOldInstallation(NodeTask[None], frozen=True):
    """Stops and disables the installation being adopted, and finishes copying its files.

    Recently changed files are copied before the stop, to keep the downtime short. After an
    interruption, the task must compare all files with their copies. It first starts the
    installation again, so that users can work during the comparison.
    """


# ---- Restore


class FileSelection(Struct, frozen=True, kw_only=True):
    """Specifies which backup of the files to restore."""

    label: str
    """The ID of this restore. It is part of the working directory's name."""
    target: float | None
    """The Unix time to restore, or None for the latest backup."""
    accepts_version: bool = False
    """Whether to restore data even if another version of the application has written it."""
    needs_later_backup: bool = False
    """Whether a file backup from after `target` must exist. Normally the files in use can stand in
    for that backup. They cannot if an unfinished restore or upgrade may have replaced them."""
    snapshot: str = ""
    """The ID of the file backup to restore, or "" to select the files by `target`. Give an ID only
    if the application has not run since that backup."""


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
    """Puts back the files that `ReplaceFiles` has replaced, even if that task did not finish."""

    files: FileSelection


class DiscardStagedFiles(NodeTask[None], frozen=True):
    """Deletes restored files that were never put into place, also those of earlier restores.

    The former files that a restore has replaced are kept.
    """


class SetPassword(NodeTask[None], frozen=True):
    """Sets the database login's password from the application's secrets, and tests the login."""

    ends_sessions: bool = False
    """First end the sessions on the primary, which could set a password of their own afterwards."""


class RevokeAccess(NodeTask[None], frozen=True):
    """Locks the database logins that hamgr does not manage, and ends the users' sessions."""


class RevokePasswords(NodeTask[None], frozen=True):
    """Runs the profile's `revoke` commands."""


# ---- Upgrade


class RehearseUpgrade(NodeTask[int | None], frozen=True):
    """Tries an upgrade and its reversal on a temporary instance, restored from the backups.

    Returns the total seconds of the installation, migration and start. Some applications cannot run
    as a temporary instance. For those, the task fails if `migrates` is set, and otherwise returns
    None.
    """

    release: StoredRelease
    migrates: bool


class BackUpFiles(NodeTask[str], frozen=True):
    """Backs up the application's directories. Returns the backup's ID, or "" if none was made.

    Unlike a scheduled backup, it runs at normal priority, and misses no change.
    """

    group_suffix = "backup"
    job = FILES_JOB
    users_wait: bool = False
    """Whether to fail rather than scan the files twice or read unchanged ones. The first backups on
    a node have to do that, so send this task without the flag before the downtime begins."""


class MigrateData(NodeTask[None], frozen=True):
    """Runs the profile's migration, at most once: a second run could damage half-migrated data."""

    is_repeatable = False
