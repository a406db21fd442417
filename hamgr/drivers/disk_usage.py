"""Decides when a file system with shared files is nearly full."""

import os

from hamgr.model.errors import Finding

LOW_PERCENT = 20
"""The status reports a disk of which less is free. It is twice the reserve of a brick."""


def lacks_inodes(usage: os.statvfs_result, percent: int) -> bool:
    """Return whether a smaller part is free. A file system without a limit reports no inodes."""
    return usage.f_ffree * 100 < usage.f_files * percent


def disk_shortage(path: str, usage: os.statvfs_result) -> Finding | None:
    """Count the blocks that only root may use as free, as GlusterFS does for its reserve."""
    cause = f"the disk of {path} has less than {LOW_PERCENT}% of its"
    if usage.f_bfree * 100 < usage.f_blocks * LOW_PERCENT:
        return Finding(f"{cause} space left")
    return Finding(f"{cause} inodes left") if lacks_inodes(usage, LOW_PERCENT) else None
