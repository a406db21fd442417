"""Stops the former nodes of a cluster that `hamgr recover` has replaced (rules 28.4 and 28.5)."""

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process.modules import run_program
from hamgr.adapters.recovery_state import GUIDE, RETIRED_FILE, RetirementNotice
from hamgr.adapters.store import DirectoryStore
from hamgr.agent.tasks import spawn
from hamgr.files import write_file
from hamgr.model.restarts import ZOOKEEPER
from hamgr.model.types import NodeName

NOTICE_INTERVAL_S = 0.5
ANNOUNCE_INTERVAL_S = 15.0
_REQUEST_S = 30.0

log = logging.getLogger(__name__)


async def send_notices(notices: Sequence[RetirementNotice]) -> None:
    """Repeat the notices until cancelled."""
    while notices:
        for notice in notices:
            family = socket.AF_INET6 if ":" in notice.address else socket.AF_INET
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            # Datagrams for absent hosts wait in the send buffer, so this does not use the socket
            # of the heartbeats. Errors are normal, because the receiver is expected to be off.
            with suppress(OSError), socket.socket(family, kind) as sock:
                sock.bind((notice.source, 0))
                sock.sendto(notice.datagram, (notice.address, notice.port))
        await asyncio.sleep(NOTICE_INTERVAL_S)


async def keep_announcing(announce: Callable[[], None]) -> None:
    """Announce this node's VIPs now and then, until cancelled.

    Former nodes that have run unseen have announced them too. After they have stopped, a router
    could keep their MAC address for hours.
    """
    while True:
        await asyncio.sleep(ANNOUNCE_INTERVAL_S)
        announce()


class Retirement:
    """Ends this node's work for good when a survivor's notice names its cluster."""

    def __init__(
        self,
        state_dir: Path,
        cluster_ids: Callable[[], Collection[str]],
        stop: Callable[[str], None],
    ) -> None:
        """`stop` begins the agent's shutdown, for the given reason."""
        self._file = state_dir / RETIRED_FILE
        self._cluster_ids = cluster_ids
        self._stop = stop
        self._saving: asyncio.Task[None] | None = None

    def receive(self, survivor: NodeName, replaced_ids: Collection[str]) -> None:
        """Handle an authentic notice. A new node at a former address has another cluster ID."""
        if self._saving is None and not {*replaced_ids}.isdisjoint(self._cluster_ids()):
            self._saving = spawn(asyncio.to_thread(self._save, survivor))
            self._stop(f"{survivor} has continued without this node; see {GUIDE}")

    async def finish(self, store: DirectoryStore, *, is_installed: bool) -> None:
        """After a notice, end what the agent's shutdown leaves running. Raises OSError."""
        if self._saving is None:
            return
        if is_installed:
            # This server would still give a quorum, and thus a lease, to a former node that does
            # not reach the survivor.
            command = ["/bin/systemctl", "stop", "--no-block", ZOOKEEPER]
            await run_program(command, timeout_s=_REQUEST_S)
        # The cleanup that follows the agent spares the groups in maintenance.
        for group in store.maintenance():
            store.save_maintenance(group, 0, on=False)
        await self._saving

    def _save(self, survivor: NodeName) -> None:
        try:
            write_file(self._file, f"{survivor}\n".encode())
        except OSError as error:
            log.error("cannot write %s: %s; power this machine off", self._file, error.strerror)
