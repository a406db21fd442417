"""Separates unrelated files that restic has wrongly restored as hard links to each other.

restic restores two files as hard links if they had the same inode number and a link count above
one. In a node's local GlusterFS copy, every file has such a link count. Suppose that during a
backup, file A is saved and deleted, and a new file B reuses its inode number. The snapshot has both
contents, but a restore gives B the content of A.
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
    """Restore each hard-linked file in `target` again, as an independent file. Raises OSError.

    `target` must be accessible only to root, and contain only files restored from `snapshot`.
    """
    groups = defaultdict[int, list[str]](list)
    for file in walk_files(target):
        if file.status.st_nlink > 1:
            groups[file.status.st_ino].append(file.path)
    # Each group has the paths that share an inode. Restore at most one path of each group per
    # restic command, because restic would link two of them again.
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
                # Check that the file is back: lstat raises FileNotFoundError if it is missing.
                # restic itself succeeds even if an --include pattern matches no file.
                os.lstat(target / path)
