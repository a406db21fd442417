"""Detects configured protections that cannot work on this node, before a failure needs them."""

import asyncio
from collections.abc import Callable

from hamgr.adapters.deadman import DeadmanProcess
from hamgr.adapters.watchdog import KernelWatchdog
from hamgr.config.schema import Config
from hamgr.config.validate import late_starts
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.model.events import ProtectionChanged
from hamgr.model.types import NEVER, SECOND, Duration, Instant, NodeName
from hamgr.ports import Post, Protection

CHECK_INTERVAL: Duration = 2 * SECOND


class ProtectionMonitor:
    """Checks the protections periodically, and tells the engine so that peers learn the result."""

    def __init__(
        self,
        node: NodeName,
        config: Callable[[], Config],
        post: Post,
        *,
        deadman: DeadmanProcess,
        watchdog: KernelWatchdog,
        drivers: DriverManager,
        under_systemd: bool,
    ) -> None:
        self._node = node
        self._config = config
        self._post = post
        self._deadman = deadman
        self._watchdog = watchdog
        self._drivers = drivers
        self._under_systemd = under_systemd
        self._checked_at = -NEVER
        self._ok = True

    def failures(self) -> dict[Protection, str]:
        """Return the cause and the remedy for each protection that cannot work."""
        config = self._config()
        groups = [name for name, group in config.group.items() if self._node in group.nodes]
        if not groups:
            return {}
        limited = {name for name in groups if config.stop_within(name)}
        late = (error for name in groups for error in late_starts(config, name))
        causes = {
            Protection.DEADMAN: self._deadman_obstacle(),
            Protection.KILL: self._drivers.kill_obstacle(limited) or next(late, ""),
            Protection.WATCHDOG: self._watchdog.obstacle(),
        }
        return {protection: cause for protection, cause in causes.items() if cause}

    def awake(self, now: Instant) -> None:
        """Run the check if it is due. It reads only memory and the kernel's file systems."""
        if now - self._checked_at < CHECK_INTERVAL:
            return
        self._checked_at = now
        if (ok := not self.failures()) != self._ok:
            self._ok = ok
            asyncio.get_running_loop().call_soon(self._post, ProtectionChanged(ok=ok))

    def _deadman_obstacle(self) -> str:
        deadman = self._deadman.facts
        if not deadman.alive:
            return "its process is not running; see `journalctl -t hamgr -t hamgr-deadman`"
        if self._under_systemd and deadman.home == "child":
            return (
                "it is in the agent's control group and would be killed with it; enable "
                "hamgr-deadman.socket and restart the agent"
            )
        return ""
