"""Injects the faults of a drill into the local node. None of them changes a file."""

import asyncio
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.drill import packet_filter
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import CommandRunner
from hamgr.adapters.process.nft import run_nft
from hamgr.model.drill import DrillFault, DrillKind
from hamgr.model.types import GroupName

_COMMAND_TIMEOUT_S = 10.0

Action = Callable[[], Awaitable[None]]


class Surroundings(NamedTuple):
    """What the faults need to know about the node."""

    peers: Callable[[], Sequence[packet_filter.Address]]
    """Returns the heartbeat addresses of all other nodes."""
    servers: Callable[[], Sequence[tuple[str, int]]]
    """Returns the host and port of each ZooKeeper server."""
    control_groups: Callable[[GroupName, str], Sequence[Path]]
    """Returns the directories of the control groups that contain a service."""
    is_supervised: bool
    """systemd has started the agent, and restarts it."""


class LocalFaults:
    """Prepares, injects and undoes faults. The methods and the actions raise OSError."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings

    async def prepare(self, fault: DrillFault) -> Action:
        """Check that the fault is possible and would undo itself, and return its injection."""
        if fault.kind is DrillKind.KILL_AGENT:
            if not self._surroundings.is_supervised:
                raise OSError("nothing would restart the agent; run it as hamgr.service")
            return _kill_agent
        if fault.kind is DrillKind.KILL_SERVICE:
            return self._prepare_kill(fault)
        peers = self._surroundings.peers() if fault.kind is DrillKind.ISOLATE else ()
        script = packet_filter.drop_script(peers, await self._servers(), fault.duration_s)
        await _nft(script, "--check")
        return lambda: _nft(script)

    async def undo(self, fault: DrillFault) -> None:
        """End a fault early, or remove the empty table that it has left."""
        if fault.is_timed:
            await _nft(packet_filter.REMOVE)

    def _prepare_kill(self, fault: DrillFault) -> Action:
        groups = [
            path
            for path in self._surroundings.control_groups(fault.group, fault.service)
            if cgroup.can_kill(path) and cgroup.is_populated(path)
        ]
        if not groups:
            raise OSError(f"{fault.service} has no processes that hamgr can kill")

        async def kill() -> None:
            for path in groups:
                cgroup.kill(path)

        return kill

    async def _servers(self) -> list[tuple[packet_filter.Address, int]]:
        resolve = asyncio.get_running_loop().getaddrinfo
        return [
            (ip_address(entry[4][0]), port)
            for host, port in self._surroundings.servers()
            for entry in await resolve(host, port, type=socket.SOCK_STREAM)
        ]


async def _kill_agent() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


async def _nft(script: str, *options: str) -> None:
    runner = CommandRunner()
    await runner.open()
    try:
        await run_nft(runner, script, _COMMAND_TIMEOUT_S, *options)
    finally:
        await runner.close()
