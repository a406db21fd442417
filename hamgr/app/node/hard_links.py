"""Corrects the hard links that restic creates when it restores a snapshot of a local copy.

restic takes two files for one if they have the same inode number and several links. Each file of a
copy has several links, and a file that is created during a scan can get the number of one that has
been saved and then deleted. The snapshot has both contents, but a restore gives both the first.
"""

import os
import re
from collections import defaultdict
from itertools import zip_longest
from pathlib import Path

from hamgr.adapters.restic import Restic
from hamgr.app.node.file_walk import walk_files

_PATTERNS_MAX = 200


def separate(restic: Restic, snapshot: str, target: Path) -> None:
    """Restore each linked file again, as a file of its own. Raises OSError.

    Only root may have access to `target`, which has nothing but files of that snapshot.
    """
    groups = defaultdict[int, list[str]](list)
    for file in walk_files(target):
        if file.status.st_nlink > 1:
            groups[file.status.st_ino].append(file.path)
    # Give each command at most one name of a group, so that it has nothing to link.
    for names in zip_longest(*groups.values()):
        paths = [*filter(None, names)]
        for start in range(0, len(paths), _PATTERNS_MAX):
            batch = paths[start : start + _PATTERNS_MAX]
            for path in batch:
                os.unlink(target / path)
            options = ["--include=/" + re.sub(r"[*?[\\]", r"\\\g<0>", path) for path in batch]
            command = ("restore", "--no-lock", "--quiet", f"--target={target}", *options, snapshot)
            restic.run(*command, timeout_s=None)
            for path in batch:
                os.lstat(target / path)  # restic reports no pattern that has matched nothing.
