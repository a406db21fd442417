"""What commands and status know about a database's backups. Times are Unix times in seconds."""

from enum import StrEnum

from msgspec import Struct, json

from hamgr.model.database.state import NO_BALLOT, Ballot
from hamgr.model.operation import StepProgress

FILES_INTERVAL_S = "files_interval_s"
"""The job that saves the files reports this value if its scans exceed the configured interval."""

# The details that a primary reports. Times are in ISO 8601.
RECOVERABLE_FROM = "recoverable_from"
RECOVERABLE_UNTIL = "recoverable_until"
LAST_BACKUP = "last_backup"
LAST_PROVEN_RESTORE = "last_proven_restore"
BACKUP_ERROR = "backup_error"
"""Why the latest commits could not be restored."""
BACKUP_CHECK = "backup_check"
"""What a new primary is doing until it knows whether its commits can be restored."""
BACKUP_NEEDED = "backup_needed"
"""Present if a new backup would end that error."""
UNARCHIVED_BYTES = "unarchived_bytes"

# The names of a service's jobs.
BACKUP_JOB = "{}-backup"
DRILL_JOB = "{}-restore-drill"

REPEATED = "repeated"
"""An argument of these jobs: the operator made the request to an earlier primary."""
DISCARD_FUTURE = "discard-future"
"""An argument of the backup job: the operator confirms that the primary's clock is right."""

# The details of the job that tests an application's repositories. Each is a `HistoryProtection`.
PROTECTION = "protection"
SECOND_PROTECTION = "second_protection"
HISTORY_DAYS = 30
"""How long a protected repository keeps an object that has been deleted or overwritten."""


class HistoryProtection(StrEnum):
    """Whether the earlier states of a repository would survive S3 requests with its keys."""

    PROTECTED = "protected"
    DELETABLE = "deletable"
    UNVERIFIED = "unverified"


class Backup(Struct, frozen=True, kw_only=True):
    """One base backup."""

    label: str
    is_full: bool
    finished_at: int
    database_bytes: int
    stored_bytes: int
    """0 if the backups share their stored data."""
    has_page_errors: bool = False


class Period(Struct, frozen=True, order=True):
    """The database can be restored to any time from `start` to `end`, inclusive."""

    start: int
    end: int


class TaskKind(StrEnum):
    """What a member can be asked to do with the repository."""

    LIST = "list"
    """List the backups. A primary first archives its latest commits."""
    CHECK = "check"
    """Find the backup for a restore, and check that it fits on this member."""
    RESTORE = "restore"
    COPY = "copy"
    """Restore into `Task.directory`."""
    IGNORE = "ignore"
    """Record that a copy, and not the database, has written `Task.timeline`."""
    REHEARSE = "rehearse"
    """Upgrade a copy of the member's data to `Task.version`, and discard it."""
    UPGRADE = "upgrade"
    POLL = "poll"
    CANCEL = "cancel"


class Task(Struct, frozen=True, kw_only=True):
    """A request to a member. A repetition with the same `id` only returns the task's state."""

    kind: TaskKind
    id: str
    target: float | None = None
    """None stands for the last archived commit."""
    origin: Ballot = NO_BALLOT
    """The origin that a restore replaces. It keeps a restore from being applied twice."""
    is_old_site_down: bool = False
    backup: str = ""
    """The label of the backup to use instead of the latest suitable one."""
    directory: str = ""
    port: int = 0
    timeline: int = 0
    version: int = 0
    is_held: bool = False
    """A restore waits with its data beside the database, until it is sent again without this."""
    serves_app: bool = False
    """A copy also admits logins with a password on 127.0.0.1, and writes only to `directory`."""

    def as_operation(self) -> str:
        """Return the value for `DatabaseCommand.operation`."""
        return json.encode(self).decode()


class TaskResult(Struct, frozen=True, kw_only=True):
    """What a task has found. After a check, `backups` has only the chosen one."""

    backups: tuple[Backup, ...] = ()
    periods: tuple[Period, ...] = ()
    is_foreign: bool = False
    """Another cluster has written the repository."""
    user: str = ""
    start_command: tuple[str, ...] = ()
    """What `user` runs to serve a copy."""
    ready_command: tuple[str, ...] = ()
    """Succeeds once the copy accepts connections."""
    client_command: tuple[str, ...] = ()
    pause_s: float = 0
    """How long the rehearsed upgrade has taken, or 0 if the data has that version."""


class TaskState(Struct, frozen=True, kw_only=True):
    """A member's reply. The task is running unless there is an error or a result."""

    progress: str = ""
    measured: StepProgress | None = None
    """How far the activity that `progress` names has come, if that is known."""
    error: str = ""
    result: TaskResult | None = None
    is_staged: bool = False
    """A held restore is ready to replace the data."""
    origin: Ballot | None = None
    """The origin that the member knows (rule R14), or None if it could not accept the task."""
