"""The interface of a system under test, and its implementation for hamgr."""

import time
from typing import Any, Protocol

from hamgr.config.keys import read_keys
from hamgr.model.codec import DropReason, HeartbeatCodec
from hamgr.model.types import Instant
from tests.bench.settings import Setting
from tests.lab import config_text
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import GROUP, LabError, address

_UDP_HEADER, _PROTOCOL_AT, _UDP = 8, 9, 17


class SystemUnderTest(Protocol):
    """A cluster manager that runs in a lab.

    The methods that inject a fault return the time of the injection.
    """

    setting: Setting
    lab: Lab
    part: str
    """Name of the cgroup that contains the system's processes on each node."""

    def wait_ready(self) -> None:
        """Wait until the system is ready for the next fault. Raise LabError on timeout."""

    def restore(self) -> None:
        """Remove all faults and wait until the system is ready."""

    def recorders(self, since: Instant) -> dict[str, list[dict[str, Any]]]:
        """Return the flight recorder entries after `since` by node; {} without a recorder."""

    def heartbeat(self, packet: bytes) -> bool:
        """Return whether an IPv4 packet is a periodic heartbeat of this system."""

    def switch_over(self, holder: str) -> Instant:
        """Request a planned move of the VIP away from its holder."""

    def stop(self, holder: str) -> Instant:
        """Shut the system down cleanly on a node."""

    def kill(self, holder: str) -> Instant:
        """Send SIGKILL to the main process only."""

    def freeze(self, holder: str) -> Instant:
        """Send SIGSTOP to the main process only."""

    def freeze_all(self, holder: str) -> Instant:
        """Freeze all processes of the system on a node at the same time."""


class Hamgr:
    """The hamgr agents of a lab."""

    part = AGENT

    def __init__(self, setting: Setting, lab: Lab) -> None:
        self.setting = setting
        self.lab = lab
        self._codec = HeartbeatCodec(lab.spec.name, read_keys(lab.directory / config_text.KEY))
        self._nodes = {
            address(node, ring): node
            for node in lab.spec.node_names
            for ring in lab.spec.rings_of(node)
        }

    def wait_ready(self) -> None:
        """Wait until the cluster has settled."""
        self.lab.wait_settled()

    def restore(self) -> None:
        """Remove all faults from the lab."""
        self.lab.heal()

    def recorders(self, since: Instant) -> dict[str, list[dict[str, Any]]]:
        """Return the entries of the flight recorders after `since`."""
        return self.lab.recorders(since)

    def heartbeat(self, packet: bytes) -> bool:
        """Return whether the packet is a periodic heartbeat. Replies are not periodic."""
        target = self._nodes.get(".".join(map(str, packet[16:20])))
        if packet[_PROTOCOL_AT] != _UDP or target is None:
            return False
        decoded = self._codec.decode(packet[(packet[0] & 15) * 4 + _UDP_HEADER :], target)
        return not isinstance(decoded, DropReason) and not decoded.is_reply

    def switch_over(self, holder: str) -> Instant:
        """Run `hamgr switchover` on the holder."""
        return self.move(holder)

    def move(self, holder: str, *arguments: str) -> Instant:
        """Run `hamgr switchover` with extra arguments. Raise LabError if it fails."""
        at = time.monotonic_ns()
        result = self.lab.hamgr(holder, "switchover", GROUP, *arguments, "--yes")
        if result.returncode:
            raise LabError(f"the switchover failed: {result.stdout}{result.stderr}")
        return at

    def stop(self, holder: str) -> Instant:
        """Send SIGTERM to the agent."""
        return self.lab.stop_agent(holder)

    def kill(self, holder: str) -> Instant:
        """Kill the agent. The deadman keeps running."""
        return self.lab.kill_agent(holder)

    def freeze(self, holder: str) -> Instant:
        """Freeze the agent. The deadman keeps running."""
        return self.lab.freeze(holder)

    def freeze_all(self, holder: str) -> Instant:
        """Freeze the agent and the deadman."""
        return self.lab.freeze_all(holder)
