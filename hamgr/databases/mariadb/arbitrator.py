"""Runs Galera's arbitrator, `garbd`, which votes but stores no data.

It is a child of the witness's worker instead of a unit, because no service action would stop a unit
on a node outside the group.
"""

import asyncio
import os
import pwd
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from hamgr.adapters.process import syscalls
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.databases.bootstrap.membership import (
    JOIN_STAGGER,
    WORKING,
    BootstrapObservation,
    SelfElectingMember,
)
from hamgr.databases.mariadb import checks, options
from hamgr.databases.mariadb.settings import ARBITRATOR_NAME, arbitrator_node, parse
from hamgr.databases.runtime.identity import Identity, authority_secrets
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError, run
from hamgr.drivers.units.processes import send_signal

EXCLUDED_S = 20.0
"""The time after which an arbitrator that the working members do not see is restarted."""
_POLL_S = 0.2
_RETRY_S = 2.0
_STOP_S = 3.0
_UNUSED_S = 1.0
"""How often another node checks whether the configuration has made it the arbitrator."""


class Arbitrator:
    """Keeps `garbd` in the cluster of the working members, if this node is the arbitrator."""

    def __init__(self, config: Callable[[], Configure], member: SelfElectingMember) -> None:
        """`member` is the worker's, and supplies the reports of the members."""
        self._config = config
        self._member = member
        self.error = ""
        """Why the last attempt has failed."""

    async def supervise(self) -> None:
        """Run until cancelled."""
        joinable_since = time.monotonic_ns()
        while True:
            config = self._config()
            clusters = {member.system for member in self._working()}
            is_chosen = arbitrator_node(config.policy.members, config.policy.voters) == config.node
            now = time.monotonic_ns()
            is_joining = any(peer.is_entering for peer in self._member.peers(now).values())
            if not is_chosen or len(clusters) != 1 or is_joining:
                joinable_since = now
            elif now - joinable_since > len(config.policy.members) * JOIN_STAGGER:  # Rule M21
                try:
                    await self._take_part(config, clusters.pop())
                except (ServerError, OSError) as error:
                    self.error = str(error)
                    await asyncio.sleep(_RETRY_S)
                joinable_since = time.monotonic_ns()
            await asyncio.sleep(_POLL_S if is_chosen else until_next_period(_UNUSED_S))

    def _working(self) -> list[BootstrapObservation]:
        peers = self._member.peers(time.monotonic_ns()).values()
        return [peer.server for peer in peers if peer.server.phase in WORKING]

    async def _take_part(self, config: Configure, cluster: str) -> None:
        pids: list[int] = []
        task = asyncio.create_task(_run(config, cluster, pids.append))
        included_at = time.monotonic()
        knows_eviction = False
        try:
            while _inputs(self._config()) == _inputs(config):
                await asyncio.wait([task], timeout=_POLL_S)
                if task.done():
                    return task.result()
                members = self._working()
                # Only a restart empties garbd's list of evicted members. With an entry that the
                # members have forgotten, it could abort when one of them fails (rule M19).
                if any(member.lists_evicted for member in members):
                    knows_eviction = True
                elif knows_eviction and _is_complete(members, config):
                    return None
                # Members without a quorum need this process to form their component again.
                if not members or any(member.has_arbitrator for member in members):
                    included_at = time.monotonic()
                    self.error = ""
                elif all(member.system != cluster for member in members):
                    return None
                elif time.monotonic() - included_at > EXCLUDED_S:
                    raise ServerError("garbd cannot join", "check that it reaches group_port")
        finally:
            if not task.done():
                send_signal(pids, signal.SIGTERM)  # After an orderly leave, no commit waits.
                await asyncio.wait([task], timeout=_STOP_S)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


def _is_complete(members: list[BootstrapObservation], config: Configure) -> bool:
    """Return whether all members work in one component, so that they need no further vote."""
    count = len(config.policy.members)
    return len(members) == count and all(len(each.component) == count for each in members)


def _inputs(config: Configure) -> object:
    return config.keys, config.settings, config.policy, config.addresses, config.timing


async def _run(config: Configure, cluster: str, on_start: Callable[[int], None]) -> None:
    settings = parse(config.settings)
    for _, message, remedy in checks.missing_for_arbitrator(settings):
        raise ServerError(f"{message}", f"{remedy}")
    with ExitStack() as stack:
        descriptors = _certificates(config, stack)
        ca, pem = (Path(f"/proc/self/fd/{descriptor}") for descriptor in descriptors)
        await run(
            *("prlimit", "--rtprio=0", "--memlock=0", "setpriv", "--pdeathsig=TERM"),
            *_user_arguments(settings.user),
            *("--reset-env", "garbd", f"--name={ARBITRATOR_NAME}", f"--group={cluster}"),
            f"--address={options.cluster_address(settings, config)}",
            f"--options={options.joined(options.communication(settings, config, ca, pem))}",
            on_start=on_start,
            descriptors=descriptors,
        )


def _user_arguments(name: str) -> list[str]:
    if os.getuid():  # The node was a member until the last change of the configuration.
        return []
    user = pwd.getpwnam(name)
    return [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]


def _certificates(config: Configure, stack: ExitStack) -> list[int]:
    """Return the CA and the key as files without names. The agent cannot change a file's owner."""
    descriptors = []
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        identity = Identity(Path(directory))
        identity.renew(config, authority_secrets(config))
        for file in (identity.ca_file, identity.pem_file):
            descriptor = syscalls.memfd_create(file.name)
            descriptors.append(descriptor)
            stack.callback(os.close, descriptor)
            os.write(descriptor, file.read_bytes())
    return descriptors
