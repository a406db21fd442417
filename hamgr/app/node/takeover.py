"""The condition under which a recovered cluster takes over the backups of files (rule 28.10)."""

from hamgr.app.node.applied import RUN_DIR
from hamgr.app.secrets import AppError
from hamgr.client import agent
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import POSTGRESQL
from hamgr.model.database.backups import BACKUP_ERROR, BACKUP_NEEDED, RECOVERABLE_UNTIL
from hamgr.model.database.state import State
from hamgr.waiting import wait_until

ARCHIVE_S = 180.0
"""How long a backup waits for a new primary's first round of archiving."""
_POLL_S = 1.0


def require_archiving(app: Application) -> None:
    """Wait until the repository has accepted this cluster's PostgreSQL. Raises HamgrError.

    A restore takes the files of the highest site. If that site's WAL is refused, the restore would
    combine them with another site's database.
    """

    def has_archived() -> bool:
        # Only a complete round of archiving sets one of these.
        details = _primary_details(app)
        return bool(details.get(RECOVERABLE_UNTIL) or details.get(BACKUP_NEEDED))

    if app.product == POSTGRESQL and not wait_until(has_archived, ARCHIVE_S, _POLL_S):
        raise AppError(
            "the files are not saved, because the repository may have another site's database",
            _primary_details(app).get(BACKUP_ERROR) or "see `hamgr status`, and try again",
        )


def _primary_details(app: Application) -> dict[str, str]:
    for summary in agent.status(RUN_DIR).databases.get(app.group("db"), {}).values():
        for member in summary.members:
            if member.state is State.PRIMARY:
                return member.details
    return {}
