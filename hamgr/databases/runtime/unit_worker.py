"""The agent's side of a database's worker, for which it does what only root may do."""

import asyncio
import pwd
import socket
from collections.abc import Callable
from contextlib import closing, suppress

from hamgr.adapters.net.nftables import delete_table, filter_chain, replace_table
from hamgr.adapters.process.client import CommandRunner
from hamgr.adapters.process.nft import run_nft
from hamgr.adapters.process.worker import Worker, WorkerError
from hamgr.databases.runtime.messages import BlockPeers, StartUnit, Status, UnitAnswer, UnitRequest
from hamgr.drivers.units.definition import Profile, Unit

REQUESTS_MAX = 8
TIMEOUT_S = 10.0
"""The time for reading the journal, for running nft, and for delivering an answer."""
_TAIL = 'exec >&0; "$@" | tail -c 131072'


class UnitWorker(Worker):
    """A worker that chooses the command of one unit, but not its user or its other settings."""

    def __init__(
        self,
        runner: CommandRunner,
        name: str,
        handler: str,
        unit: Callable[[], Unit],
        *,
        on_status: Callable[[Status], None],
        on_lost: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`unit` returns the unit for the current configuration. See `Worker` for the rest."""

        def lost(reason: str) -> None:
            self._cancel_requests()
            on_lost(reason)

        events = Status | UnitRequest
        super().__init__(
            runner, name, handler, event_type=events, on_event=self._dispatch, on_lost=lost
        )
        self._unit = unit
        self._on_status = on_status
        self._requests: set[asyncio.Task[None]] = set()
        self._filtering = asyncio.Lock()

    async def replace(self) -> None:
        """Replace the process, and return when its requests can no longer start the unit."""
        await super().replace()
        if self._requests:
            self._cancel_requests()
            await asyncio.wait(self._requests)
            # systemd may just have found the start permitted, and not have created the process.
            await asyncio.sleep(0.1)

    async def close(self) -> None:
        """End the process and its requests."""
        self._cancel_requests()
        await super().close()

    def _cancel_requests(self) -> None:
        for task in self._requests:
            task.cancel()

    def _dispatch(self, event: Status | UnitRequest) -> None:
        if isinstance(event, Status):
            self._on_status(event)
        elif self._supervisor is not None and len(self._requests) < REQUESTS_MAX:
            task = asyncio.create_task(self._serve(event, self._unit()))
            self._requests.add(task)
            task.add_done_callback(self._requests.discard)

    async def _serve(self, request: UnitRequest, unit: Unit) -> None:
        from hamgr.drivers.units import jobs

        text = ""
        try:
            if isinstance(request, StartUnit):
                await jobs.start(unit, request.argv)
            elif isinstance(request, BlockPeers):
                async with self._filtering:
                    script = await asyncio.to_thread(_block_script, unit.profile, request)
                    await run_nft(self._runner, script, TIMEOUT_S)
            else:
                await asyncio.sleep(jobs.JOURNAL_DELAY_S)
                text = await self._output(jobs.journal_command(unit, request.since))
        except (OSError, KeyError) as error:
            text = str(error)
        if self._supervisor is not None:  # A call would start a closed worker again.
            with suppress(WorkerError):
                await self.call(UnitAnswer(request.number, text), type(None), TIMEOUT_S)

    async def _output(self, argv: list[str]) -> str:
        """Return the end of a command's output. The runner's own result has too few lines."""
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            command = ["sh", "-c", _TAIL, "sh", *argv]
            self._runner.start(command, {}, TIMEOUT_S, lambda result: None, stdin_socket=theirs)
        with closing(writer):
            return (await asyncio.wait_for(reader.read(), TIMEOUT_S)).decode(errors="replace")


def _block_script(profile: Profile, request: BlockPeers) -> str:
    """Return the script for nft. Raises KeyError if the server's user does not exist."""
    table = f"inet hamgr_peers_{profile.port}"
    if not request.is_blocked:
        return delete_table(table)
    user = pwd.getpwnam(profile.user).pw_uid
    rule = f"oif != lo meta skuid {user} tcp dport {profile.port} reject with tcp reset"
    return replace_table(table, [filter_chain("output", -10, [rule])])
