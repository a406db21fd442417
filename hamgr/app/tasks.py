"""The work that a procedure can ask of another node, as typed requests and results (rule 35.12).

`app.cluster.calls` sends a request, and `app.node.task_runner` executes it. Unless its type says
otherwise, a task runs on the primary's node, and is repeated after an interruption. During an
adoption, the primary stays on the old server. Requests and results must contain no secret.
"""

from typing import ClassVar, Generic, TypeVar

from msgspec import Struct

from hamgr.config.apps.application import FILES_JOB, TASK_JOB
from hamgr.config.apps.table import StoredRelease

ResultT = TypeVar("ResultT")
ORDER_OPTION = "--order"
"""This option gives a job the ID of its `TaskOrder`, which it reads from the running operation."""


class NodeTask(Struct, Generic[ResultT], frozen=True, tag=True, forbid_unknown_fields=True):
    """A request. The type's parameter is the type of its result."""

    group_suffix: ClassVar[str] = "db"
    job: ClassVar[str] = TASK_JOB
    """The job that executes the task. Two runs of a job never overlap, even on different nodes."""
    is_repeatable: ClassVar[bool] = True


# ---- Installation


class InitializeData(NodeTask[bool], frozen=True):
    """Creates and fills the database. Returns False if it has kept an existing one instead."""


class CreateRepository(NodeTask[None], frozen=True):
    """Creates the repository for the backups of the files, unless it exists."""


# ---- Adoption


class ResumeOldInstallation(NodeTask[None], frozen=True):
    """Lets the old installation serve. It is refused once the new one may have had users."""


class AddLogin(NodeTask[None], frozen=True):
    """Gives the new servers a database login, and waits until the pooler accepts it."""


class CopyOldFiles(NodeTask[None], frozen=True):
    """Copies the files of the old installation, which keeps serving."""


class StopOldInstallation(NodeTask[None], frozen=True):
    """Copies the recent files, stops the old installation durably, and copies its last changes.

    After an interruption, it first lets the old installation serve again, so that users do not wait
    while the copy is compared anew.
    """


# ---- Restore


class FileSelection(Struct, frozen=True, kw_only=True):
    """The files to which one restore returns."""

    label: str
    """Names the restore's directory among the shared files."""
    target: float | None
    """A Unix time, or None for the latest backup."""
    accepts_version: bool = False
    """The data may be that of another version of the application."""
    needs_later_backup: bool = False
    """Refuse unless the files have a backup from after the target. An unfinished command may have
    replaced the present files, so they cannot stand in for such a backup."""
    snapshot: str = ""
    """A backup since which no user has been served. The files return to it."""


class CompareVersion(NodeTask[None], frozen=True):
    """Fails if the data at a Unix time, or the latest, belongs to another version."""

    target: float | None


class StageFiles(NodeTask[None], frozen=True):
    """Compares the versions, and restores the files beside the present ones."""

    files: FileSelection


class ReplaceFiles(NodeTask[str], frozen=True):
    """Puts the files into place, staging them if necessary. Returns notes for the operator."""

    files: FileSelection


class ReturnFiles(NodeTask[None], frozen=True):
    """Undoes as much of `ReplaceFiles` as has been done, which may be nothing."""

    files: FileSelection


class DiscardStagedFiles(NodeTask[None], frozen=True):
    """Removes what any restore has staged, and keeps what a restore has replaced."""


class SetPassword(NodeTask[None], frozen=True):
    """Commits the present password to a restored database, and waits until a login works."""


# ---- Upgrade


class RehearseUpgrade(NodeTask[int | None], frozen=True):
    """Tries a release and the way back on a copy of the data.

    Returns the seconds of the installation, migration and start. Without a migration, it returns
    None if the application cannot run as a copy.
    """

    release: StoredRelease
    migrates: bool


class BackUpFiles(NodeTask[str], frozen=True):
    """Saves only the directories, at normal priority. Returns the snapshot's ID, or ""."""

    group_suffix = "backup"
    job = FILES_JOB


class MigrateData(NodeTask[None], frozen=True):
    """Runs the profile's migration, at most once: a second run could damage half-migrated data."""

    is_repeatable = False
