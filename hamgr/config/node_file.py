"""Keeps a node's configuration file equal to the applied configuration (rule 36.6)."""

import os
import stat
from contextlib import suppress
from pathlib import Path

from hamgr.config.revisions import is_unmodified, with_header
from hamgr.files import write_file
from hamgr.model.records import ConfigRecord


def update_file(path: Path, applied: ConfigRecord) -> str:
    """Replace an unmodified file durably. Return why the file was left as it is, or "". Blocks."""
    is_verbatim = applied.is_external or applied.revision == 1
    wanted = applied.document if is_verbatim else with_header(applied)
    try:
        if not path.is_file():
            return f"{path} is missing or is not a regular file"
        status = path.lstat()
        text = path.read_bytes().decode(errors="replace")
        if text == wanted:
            return ""
        if not is_unmodified(text, applied):
            return f"{path} has edits that are not applied"
        if not _is_replaceable(path, status):
            return f"{path} is a link, or has an owner, group or ACL that hamgr cannot preserve"
        write_file(path, wanted.encode(), stat.S_IMODE(status.st_mode))
    except OSError as error:
        return f"{path} cannot be updated: {error.strerror}"
    return ""


def _is_replaceable(path: Path, status: os.stat_result) -> bool:
    """Return whether a new file would have the same readers. The agent lacks CAP_CHOWN."""
    with suppress(OSError):
        if "system.posix_acl_access" in os.listxattr(path):
            return False
    parent = path.parent.stat()
    group = parent.st_gid if parent.st_mode & stat.S_ISGID else os.getegid()
    return stat.S_ISREG(status.st_mode) and (status.st_uid, status.st_gid) == (os.geteuid(), group)
