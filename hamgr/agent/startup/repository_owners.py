"""Keeps a copy of the cluster's machines from changing the original's backups (rule 28.12).

A copy has everything that is on the disks, so the repository cannot tell it from the original. Each
node therefore records the hardware with which it has used a repository. With other hardware, it
*holds* that repository until another member still has its recorded hardware, or an operator
confirms that the original is gone.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import json

from hamgr.adapters.repository_hold import CONFIRMATION_FILE, HOLD_PREFIX, hold_file, location
from hamgr.adapters.store import StoreError, read_state
from hamgr.config.schema import Config
from hamgr.control import reported_repositories
from hamgr.files import write_file
from hamgr.model.types import HardwareId, NodeName

log = logging.getLogger(__name__)

OWNERS_FILE = "repositories.json"
POLL_S = 2.0
_OTHER_MACHINE = "other"
"""Matches no hardware ID. A node that has joined a copy records this."""


def configured_repositories(config: Config) -> set[str]:
    """Return the locations to which the databases and applications write backups."""
    services = (service for group in config.group.values() for service in group.service)
    tables = [getattr(service.settings, "backup", None) for service in services]
    for app in config.applications.values():
        tables += [app.backup, app.backup and app.backup.second]
    return {location(table.repository) for table in tables if table}


class RepositoryOwners:
    """The record of this node, and the holds that follow from it."""

    def __init__(
        self,
        state_dir: Path,
        run_dir: Path,
        hardware: Callable[[], HardwareId],
        peers: Callable[[], Sequence[NodeName] | None],
        fetch: Callable[[Sequence[NodeName]], Awaitable[dict[NodeName, bytes]]],
    ) -> None:
        """Hold the repositories that other hardware has used. Blocks, and raises OSError.

        `peers` returns the other running members, or None until this node is a member and knows
        them. `fetch` returns the statuses of those that answer.
        """
        self._file = state_dir / OWNERS_FILE
        self._run_dir = run_dir
        self._hardware = hardware
        self._peers = peers
        self._fetch = fetch
        self._recorded: dict[str, str] = {}
        """For each repository that has ever been configured, the hardware ID of its user."""
        try:
            self._recorded = read_state(self._file, dict[str, str], {})
        except StoreError as error:
            # Refusing to start would end the application because of its backups.
            log.error("taking this machine for the owner of the backups: %s", error)
        self._saved = dict(self._recorded)
        own = hardware()
        self.ownership = {name: own.matches(user) for name, user in self._recorded.items()}
        """The value of `NodeFacts.repositories`."""
        self._settled = set[str]()
        """The repositories that have been recorded with the present hardware."""
        (run_dir / CONFIRMATION_FILE).unlink(missing_ok=True)
        self._publish()

    async def run(self, config: Callable[[], Config]) -> None:
        """Follow the configuration and the other members until cancelled."""
        examined = None
        configured = set[str]()
        while True:
            await asyncio.sleep(POLL_S)
            if config() is not examined:
                examined = config()
                configured = configured_repositories(examined)
            with suppress(OSError):  # The next round repeats a failed write.
                await self.update(configured)

    async def update(self, configured: Collection[str]) -> None:
        """Decide about the repositories, and save the result. Raises OSError."""
        confirmation = self._run_dir / CONFIRMATION_FILE
        is_confirmed = confirmation.exists()  # The run directory is in memory.
        if is_confirmed or not self._settled.issuperset(configured):
            await self._decide(configured, is_confirmed=is_confirmed)
        if is_confirmed:
            confirmation.unlink(missing_ok=True)
        if self._recorded != self._saved:
            await asyncio.to_thread(write_file, self._file, json.encode(self._recorded))
            self._saved = dict(self._recorded)

    async def _decide(self, configured: Collection[str], *, is_confirmed: bool) -> None:
        reports, is_complete = await self._ask_peers()
        own = self._hardware()
        # Without a lease, the node may still lack its address. Its ID can then be one that all
        # containers of a host share, and recording that would let each copy there match.
        may_extend = is_confirmed or self._peers() is not None
        owned = set[str]()
        for name in {*configured, *self._recorded}:
            user = self._recorded.get(name, "")
            reported = [each[name] for each in reports if name in each]
            # Compare the hardware again, because an interface can appear after the agent's start.
            is_owner = self.ownership.get(name) or own.matches(user) or any(reported)
            # A new node must hear every member first, or adding it would end the hold of a copy.
            is_first_user = is_complete and not user and not reported
            if is_owner or is_first_user or (is_confirmed and name in configured):
                owned.add(name)
                self._record(name, own.merged_with(user) if may_extend else user)
            elif reported or user:
                self.ownership[name] = False
                self._recorded[name] = user or _OTHER_MACHINE
        self._publish()
        self._settled = owned if may_extend else set()

    def _record(self, name: str, user: str) -> None:
        if self.ownership.get(name) is False:
            log.warning("this machine now counts as an owner of the backups in %s", name)
        self.ownership[name] = True
        if user:
            self._recorded[name] = user
        else:
            # A machine without an ID could never match a record, so each boot would hold it.
            self._recorded.pop(name, None)

    async def _ask_peers(self) -> tuple[list[dict[str, bool]], bool]:
        """Return what the other members report, and whether all running ones have answered."""
        if (peers := self._peers()) is None:
            return [], False
        reports = reported_repositories((await self._fetch(peers)).values())
        return reports, len(reports) == len(peers)

    def _publish(self) -> None:
        # Hold the repositories that are no longer configured too, so that no writer can learn of
        # their return before its hold exists.
        held = (name for name, is_owner in self.ownership.items() if not is_owner)
        files = {hold_file(self._run_dir, name) for name in held}
        present = {*self._run_dir.glob(f"{HOLD_PREFIX}*")}
        for file in files - present:
            file.touch()
        for file in present - files:
            file.unlink()
