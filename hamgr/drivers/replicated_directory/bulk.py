"""Writes many files directly into bricks, which is several times faster than the mount or healing.

A host receives a tree through a `transfer`, stages it beside its brick, flushes it, and only then
moves it in. There are two uses:

- A *fill* adds a new directory to all three running bricks. They place it inside the transfer,
  where no client looks. When all have done so, one rename through the mount publishes it.
- A *seed* gives a new copy the files of another, after it has joined and before its brick first
  starts. Since its joining, the others mark each change as missing there. GlusterFS therefore heals
  whatever was written, renamed or deleted during the reading. No mark covers what the sender itself
  had missed before, so neither of the other copies may lack anything (tests/models/copies.pml).

The functions raise OSError. The files then take the slow way.
"""

import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamgr.drivers.replicated_directory import brick_format, marking
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_format import (
    ID_ATTRIBUTE,
    BrickEntry,
    StagedTree,
    TreeItem,
    pinned,
)
from hamgr.drivers.replicated_directory.transfer import (
    DISCARDED_PREFIX,
    Transfer,
    TransferAnswer,
    TransferOrder,
    TransferPhase,
    discard_transfer,
    new_transfer,
    remove_discarded,
)
from hamgr.drivers.replicated_directory.volume import COPIES, FILL, INCOMING, SEED, Volume
from hamgr.files import directory_of, remove_tree
from hamgr.waiting import wait_while

FILES_MIN = 500
"""Fewer files pass through the mount in the few seconds that the hosts need to begin a transfer."""
_CONNECT_S = 20.0
"""In a new volume, the third brick can start several seconds after the mount."""
_PLACED = "placed"
"""The directory in a fill's transfer that gets the tree."""
STAGED_FILL = "fill"
"""The directory in INCOMING in which a host stages a fill."""


def fill(mount: Path, items: Iterable[TreeItem], target: Path) -> None:
    """Create the directory `target` in a mounted volume, completely or not at all.

    `items` has one entry of depth 0, with the name of `target`. That may be an empty directory.
    Any node can call this, but only one at a time.
    """
    if wait_while(lambda: lacks_copy(mount), _CONNECT_S):
        # An interrupted fill can have placed the whole tree, and the slow way needs that space.
        with suppress(OSError):
            discard_transfer(mount / FILL)
        raise ConnectionError("a copy of the files is offline")
    with new_transfer(mount / FILL, TransferOrder()) as transfer:
        placed = transfer.directory / _PLACED
        placed.mkdir()
        transfer.await_phase(TransferPhase.READY, COPIES)
        transfer.send(brick_format.with_new_ids(items), COPIES)
        transfer.await_phase(TransferPhase.DONE, COPIES)
        with directory_of(target) as parent:
            os.rename(placed / target.name, target.name, dst_dir_fd=parent)


def lacks_copy(mount: Path) -> bool:
    """Return whether a mount does not reach all bricks."""
    clients = (mount / ".meta/graphs/active").glob(f"{volumes.client_name('')}*")
    with suppress(OSError):  # Without a quorum, the mount does not tell.
        states = [(each / "private").read_text().splitlines() for each in clients]
        return sum("connected = 1" in each for each in states) < COPIES
    return True


def stage_seed(volume: Volume, directory: Path, report: Callable[[int], None]) -> StagedTree:
    """Receive another copy's files in an empty directory. `report` gets their growing number."""
    brick_format.require_tested_version()
    # Prefer the group's later node, because the first usually has the database's primary.
    senders = {*volume.data_hosts} - {volume.node}
    *_, sender = (node for node in volume.addresses if node in senders)
    order = TransferOrder(sender=sender, receiver=volume.node)
    staged = StagedTree(directory, brick_format.ROOT_ID)
    with (
        marking.mounted(volume, "seed", volumes.mount_volfile(volume)) as mount,
        new_transfer(mount / SEED, order) as transfer,
    ):
        transfer.await_phase(TransferPhase.READY, COPIES - 1)
        staged.write(_received(volume, transfer, report))
    return staged


def serve(volume: Volume) -> None:
    """Do a running copy's part in the transfers that exist, and remove what earlier ones left."""
    errors = []
    for name, work in ((SEED, _serve_seed), (FILL, _serve_fill)):
        _remove_incoming(volume)
        try:
            if os.path.lexists(volume.directory / "brick" / name):
                _take_part(volume, name, work)
        except OSError as error:
            errors.append(error)
    _remove_incoming(volume)
    if errors:
        raise errors[-1]


def _remove_incoming(volume: Volume) -> None:
    incoming = volume.directory / INCOMING
    # An interrupted placement has left handles in the brick, which would keep the contents on the
    # disk forever. Only a fill's handles may be removed: the IDs of a seed are in use.
    brick_format.remove_placed_handles(incoming / STAGED_FILL, volume.directory / "brick")
    remove_tree(incoming, ignore_errors=True)


def _take_part(volume: Volume, name: str, work: Callable[[Volume, Transfer], None]) -> None:
    with (
        marking.mounted(volume, "transfer", volumes.mount_volfile(volume)) as mount,
        pinned(mount / name) as directory,
    ):
        transfer = Transfer(directory)
        former = transfer.answers().get(volume.node)
        if former and former.phase is TransferPhase.DONE:
            return
        try:
            if former or transfer.order.receiver == volume.node:
                raise InterruptedError("the transfer was interrupted")
            # Nothing is sent before each host has answered, so one refusal ends the transfer.
            brick_format.require_tested_version()
            work(volume, transfer)
        except OSError as error:
            transfer.fail(volume.node, error)
            raise
        # The receiver of a seed does not wait for the sender's answer before it ends the transfer.
        with suppress(OSError):
            transfer.answer(volume.node, TransferAnswer(TransferPhase.DONE))
            # A mount lists a directory from one copy, preferably the local one. If the sender's
            # copy had not placed an interrupted fill, only the other hosts can see those files.
            remove_discarded(mount)


def _serve_fill(volume: Volume, transfer: Transfer) -> None:
    brick = volume.directory / "brick"
    transfer.answer(volume.node, TransferAnswer(TransferPhase.READY))
    items = _received(volume, transfer, lambda _: None)
    top = next(items)  # The sender has created its directories before it sends.
    with pinned(brick / FILL) as local, pinned(local / _PLACED) as parent:
        parent_id = os.getxattr(parent, ID_ATTRIBUTE)
        # The application's user can have given the transfer's name to a directory of its own.
        if parent_id != os.getxattr(transfer.directory / _PLACED, "glusterfs.gfid"):
            raise OSError(f"{FILL} has been replaced")
        directory = volume.directory / INCOMING / STAGED_FILL
        directory.parent.mkdir(0o700)
        directory.mkdir()
        # In a brick that has had many files, placing takes one synchronous rename for each file.
        on_step = partial(transfer.note_progress, volume.node)
        staged = StagedTree(directory, parent_id, on_step)
        staged.write(itertools.chain([top], items))
        transfer.answer(volume.node, TransferAnswer(TransferPhase.STAGED))
        # Wait for the others, because only the mount can remove placed files, one by one.
        transfer.await_phase(TransferPhase.STAGED, COPIES)
        staged.place(brick, parent)


def _serve_seed(volume: Volume, transfer: Transfer) -> None:
    order = transfer.order
    for other in {*volume.hosts} - {volume.node, order.receiver}:
        if marking.has_marks(volume, other):
            raise OSError(f"the copy on {other} lacks changes")
    if order.sender == volume.node:
        transfer.answer(volume.node, TransferAnswer(TransferPhase.READY))
        # Read only after the other host's check. Otherwise, a file could be sent in an outdated
        # state, and be healed here before that host looks for marks.
        transfer.await_phase(TransferPhase.READY, COPIES - 1)
        skipped = (FILL, SEED, DISCARDED_PREFIX)
        has_contents = order.receiver != volume.arbiter
        brick = volume.directory / "brick"
        transfer.send(brick_format.read_brick(brick, skipped, has_contents=has_contents), 1)


def _received(
    volume: Volume, transfer: Transfer, report: Callable[[int], None]
) -> Iterator[TreeItem]:
    count = 0
    for segment in transfer.receive(volume.node):
        # Keep the reserve that the brick keeps, because the database can be on the same disk.
        disk = os.statvfs(volume.directory)
        if disk.f_bfree < disk.f_blocks / 10 or disk.f_ffree < disk.f_files / 10:
            raise OSError(f"less than a tenth of the disk of {volume.directory} is free")
        entries = [item for item in segment if isinstance(item, BrickEntry)]
        yield from entries if volume.is_arbiter else segment
        count += len(entries)
        report(count)
