"""The job that raises an alert, by failing, if the repository of the files has lost data.

Usage: python -m hamgr.app.node.repository_check NAME

A backup does not notice such a loss. It trusts restic's index, and refers to the lost data again
for each unchanged file.
"""

import os
import sys
import time

from hamgr.adapters.restic import MissingRepository, Restic, ResticError
from hamgr.app.node.applied import read_application
from hamgr.app.node.progress import show
from hamgr.app.node.repository import AppRepository
from hamgr.app.secrets import AppError
from hamgr.model.errors import HamgrError

PAUSE_S = 20.0


def require_complete(restic: Restic) -> None:
    """Raise AppError if a file of the repository is missing or truncated, or else ResticError."""
    try:
        if not restic.lost_packs():
            return
    except MissingRepository:
        raise
    except ResticError as error:
        show(f"trying again, because {error}")
    # Look again, because the removal of expired backups may just have replaced the index. A lock
    # would prevent that, but would also make backups fail.
    time.sleep(PAUSE_S)
    if lost := restic.lost_packs():
        for name in lost:
            show(f"lost: data/{name[:2]}/{name}")
        raise AppError(
            f"{restic.location} has lost {len(lost)} of its files, which new backups need too",
            "put them back from a copy, or give another place to `hamgr app configure --backup`",
        )


def main(name: str) -> None:
    """Run the job. The last line of the output is the result. Exit with status 1 on failure."""
    os.nice(10)
    try:
        config, app, _ = read_application(name)
        require_complete(AppRepository.open(config, app).restic)
        show("the repository has all its files")
    except MissingRepository as error:
        show(str(error))  # The first backup creates the repository, and later ones report its loss.
    except (HamgrError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
