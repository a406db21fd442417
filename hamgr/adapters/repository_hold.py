"""Tells the writers of backups which repositories this machine must not change (rule 28.12).

The agent decides that, and has an empty file in its run directory for each such repository. Jobs
and workers of any user can test for it. The files exist before the agent starts any service.
"""

import hashlib
import os
from pathlib import Path
from typing import Literal

from hamgr.model.errors import HamgrError

CONFIRMATION_FILE = "old-site-down"
"""An operator's command creates this file in the run directory, and the agent removes it."""
HOLD_PREFIX = "held-repository-"


def location(repository: str) -> str:
    """Return the name by which a value of `backup.repository` is recorded."""
    return repository.rstrip("/")


def hold_file(run_dir: Path, repository: str) -> Path:
    """Return the file that exists while a repository is held."""
    digest = hashlib.sha256(location(repository).encode()).hexdigest()
    return run_dir / f"{HOLD_PREFIX}{digest[:32]}"


def require_not_held(
    run_dir: Path, repository: str, command: Literal["app", "database"], error: type[HamgrError]
) -> None:
    """Raise `error` if a repository is held. `command` is the one that the remedy names."""
    if os.path.exists(hold_file(run_dir, repository)):
        # The text omits the repository, because a job's message is limited to 200 bytes.
        raise error(
            "backups are held, because this machine is new or a copy",
            f"if the original is gone for good, run `hamgr {command} backup --old-site-down`; "
            "otherwise set another repository",
        )
