"""Ends this node's connections with an evicted node, so that no access waits for their timeouts.

The mount and the heal process wait for that node's brick, and the local brick keeps the locks of
its clients. GlusterFS treats a destroyed connection like one that has timed out: a write still
needs two copies, which record what the third has missed. A mistake therefore loses no data.

It could interrupt the access, however, because eviction concerns only the agent. The node's brick
may work, and be one of the last two. So connections are destroyed only if this node gets no answer
from that brick, and does get one from all the others.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, auto

from hamgr.adapters.net.sockets import SocketDestroyer
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import GroupName, NodeName

log = logging.getLogger(__name__)

FIRST_ANSWER_S = 0.25
"""The time for the answer of a node that has been silent for `failure_timeout` already."""
ANSWER_S = 2.0
"""The time for any other answer. It allows for a lost packet, which TCP repeats after a second."""
_REPEAT_S = 1.0
_IDLE_S = 60.0


class _BrickAnswer(Enum):
    RUNNING = auto()
    STOPPED = auto()
    """The machine works, and so may its mount."""
    SILENT = auto()


def evicted_nodes(volume: Volume, group: GroupName, topology: ClusterTopology) -> set[NodeName]:
    """Return the nodes of a volume that the majority has given up, if this node belongs to it."""
    # In maintenance, a node without an agent can still serve users.
    if not topology.quorate or group in topology.maintenance:
        return set()
    others = {*volume.addresses} - {volume.node}
    return others.intersection(topology.nodes).difference(topology.online)


@dataclass(frozen=True, kw_only=True)
class EvictionWatcher:
    """Watches one volume. The functions return the present state."""

    volume: Callable[[], Volume]
    evicted: Callable[[], Collection[NodeName]]
    reached: Callable[[], Collection[NodeName]]
    """The hosts that the mount has lately reached. It is empty without a working mount."""
    changed: Callable[[float], Awaitable[None]]
    """Returns when `evicted` may have changed, or after this many seconds."""

    async def run(self) -> None:
        """Watch until cancelled."""
        watches: dict[NodeName, asyncio.Task[None]] = {}
        try:
            while True:
                evicted = {*self.evicted()}
                for node in watches.keys() - evicted:
                    watches.pop(node).cancel()
                for node in evicted - watches.keys():
                    watches[node] = asyncio.create_task(self._watch(node))
                await self.changed(_IDLE_S)
        finally:
            for task in watches.values():
                task.cancel()

    async def _watch(self, node: NodeName) -> None:
        """Keep testing an evicted node, because its machine can fail later than its agent."""
        within_s = FIRST_ANSWER_S
        while node in (volume := self.volume()).addresses:
            is_silent = await _ask_brick(volume, node, within_s) is _BrickAnswer.SILENT
            if is_silent and await self._is_dispensable(volume, node):
                _disconnect(volume, node)
            within_s = ANSWER_S
            await asyncio.sleep(_REPEAT_S)

    async def _is_dispensable(self, volume: Volume, node: NodeName) -> bool:
        if node not in volume.hosts:
            return True
        others = {*volume.hosts} - {node}
        reached = self.reached()
        if node in reached and not others.issubset(reached):
            return False
        answers = await asyncio.gather(*(_ask_brick(volume, each, ANSWER_S) for each in others))
        return all(answer is _BrickAnswer.RUNNING for answer in answers)


async def _ask_brick(volume: Volume, node: NodeName, within_s: float) -> _BrickAnswer:
    """Open a connection and end it. The kernel accepts it, but only a running brick closes it."""
    source = (volume.addresses[volume.node], 0)
    try:
        async with asyncio.timeout(within_s):
            reader, writer = await asyncio.open_connection(
                volume.addresses[node], volume.port, local_addr=source
            )
            with closing(writer):
                writer.write_eof()
                await reader.read(1)
    except ConnectionRefusedError:
        return _BrickAnswer.STOPPED
    except ConnectionResetError:
        return _BrickAnswer.RUNNING
    except OSError:
        return _BrickAnswer.SILENT
    return _BrickAnswer.RUNNING


def _disconnect(volume: Volume, node: NodeName) -> None:
    """Destroy the connections, and the attempts to connect, for which a new mount would wait."""
    try:
        with closing(SocketDestroyer()) as sockets:
            count = sockets.destroy_with_peer(volume.addresses[node], volume.port)
        log.debug("ended %d connections of %s with %s", count, volume.path, node)
    except OSError as error:
        log.warning("cannot end the connections of %s with %s: %s", volume.path, node, error)
