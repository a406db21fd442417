"""Passes on an operator's confirmation that ends the hold of the repositories (rule 28.12)."""

import os
from pathlib import Path

from hamgr.adapters.repository_hold import CONFIRMATION_FILE
from hamgr.client import agent
from hamgr.client.database import DatabaseError
from hamgr.control import reported_repositories
from hamgr.waiting import wait_while

RELEASE_S = 60.0
_POLL_S = 0.5


def confirm_old_site_down(run_dir: Path) -> None:
    """Have all running members own the configured repositories. Raises HamgrError."""
    file = run_dir / CONFIRMATION_FILE
    agent.status(run_dir)  # Report a stopped agent or missing privileges in the usual words.
    try:
        file.touch()
    except OSError as error:
        raise DatabaseError(f"cannot create {file}: {error.strerror}", "run this as root") from None
    try:
        if wait_while(lambda: os.path.exists(file) or _is_peer_behind(run_dir), RELEASE_S, _POLL_S):
            raise DatabaseError(
                "not all nodes have received the confirmation",
                "see `hamgr status`, and repeat this command",
            )
    finally:
        file.unlink(missing_ok=True)


def _is_peer_behind(run_dir: Path) -> bool:
    """Return whether a peer, on which a backup may run, holds a repository that this node owns."""
    own = agent.status(run_dir, peers=True)
    owned = [name for name, is_owner in own.repositories.items() if is_owner]
    reports = reported_repositories((own.peer_statuses or {}).values())
    return any(each.get(name) is False for each in reports for name in owned)
