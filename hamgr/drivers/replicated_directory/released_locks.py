"""Resumes the deletions and renames that wait for the lock of a client that has been lost.

A brick delays the removal of a file while another client has locked it, and resumes the removal
when any lock on that file is given back. It does not do so when it releases a lost client's locks
itself. The removal would then wait forever, and with it each later change of its directory. Only
the brick's log names those files. Source: `pl_inodelk_client_cleanup` and
`pl_inode_remove_unlocked` in xlators/features/locks of GlusterFS 10 and 11.
"""

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NoReturn

from hamgr.drivers.replicated_directory.marking import mounted
from hamgr.drivers.replicated_directory.volume import Volume, locking_volfile

_RELEASE = re.compile(r"pl_inodelk_log_cleanup\] \S+ releasing lock on ([0-9a-f-]{36}) ")
_ABSENT_ATTRIBUTE = "trusted.hamgr.absent"
_PAUSE_S = 1.0
_EARLIER_S = 60
"""Covers the messages that the brick wrote while this program was restarting."""


def resume_removals(volume: Volume, messages: Iterable[str]) -> None:
    """Lock and unlock each file that the brick's log `messages` name as released.

    The caller needs a mount namespace of its own. Raises OSError if the volume cannot be mounted.
    """
    identities = {found[1] for found in map(_RELEASE.search, messages) if found}
    if not identities:
        return
    # Use the marking client, whose locks do not wait for a removal as those of users would.
    with mounted(volume, "locks", locking_volfile(volume)) as mount:
        for identity in identities:
            # This change needs the lock, and then fails on each copy, so it leaves no trace.
            with suppress(OSError):
                os.removexattr(mount / ".gfid" / identity, _ABSENT_ATTRIBUTE, follow_symlinks=False)


def watch(volume: Volume) -> NoReturn:
    """Follow the brick's journal, and call `resume_removals`. Raises OSError."""
    from systemd.journal import Reader  # The agent imports this module, but does not need that.

    with Reader() as reader:
        reader.add_match(_SYSTEMD_UNIT=volume.unit("brick"))
        reader.this_boot()
        reader.seek_monotonic(max(0.0, time.monotonic() - _EARLIER_S))
        while True:
            resume_removals(volume, (str(entry.get("MESSAGE")) for entry in reader))
            time.sleep(_PAUSE_S)
            reader.wait(0)  # Opens the journal's new files.
