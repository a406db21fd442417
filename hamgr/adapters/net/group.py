"""The state of one group's VIPs on this node."""

import asyncio
from collections.abc import Callable
from enum import Enum, auto

from hamgr.adapters.net.desired import DesiredNetwork, Steps
from hamgr.adapters.net.vip import GroupNetwork
from hamgr.engine.address_failure import AddressFailure
from hamgr.model.types import Epoch, GroupName


class VipState(Enum):
    """The state of a group's VIPs on this node."""

    IDLE = auto()
    """The VIPs do not belong on this node."""
    PROBING = auto()
    """A conflict probe is running, and the VIPs have not been added yet."""
    HELD = auto()
    """The VIPs are added, announced, renewed and defended."""
    PINNED = auto()
    """The group is in maintenance. Its VIPs do not expire and are not restored."""


class VipGroup:
    """The settings of one group, what they require on this node, and whether it is held."""

    def __init__(self, name: GroupName, network: GroupNetwork) -> None:
        self.name = name
        self.network = network
        self.state = VipState.IDLE
        self.epoch: Epoch = 0
        self.desired = DesiredNetwork()
        self.steps = Steps()
        self.obsolete = Steps()
        """What an earlier `desired` required and may still be in the kernel."""
        self.failure = AddressFailure()
        self.only_routes_failed = False
        """The VIPs themselves were added in the attempt that `failure` describes."""
        self.keeps_connections = False
        """The VIPs may return for a suspended primary, so no socket is destroyed (rule 32.2)."""
        self._timers: list[asyncio.TimerHandle] = []

    @property
    def is_in_use(self) -> bool:
        """Whether the VIPs belong on this node."""
        return self.state in (VipState.HELD, VipState.PINNED)

    @property
    def all_steps(self) -> Steps:
        """Everything of this group that may be in the kernel."""
        return self.steps.joined(self.obsolete) if any(self.obsolete) else self.steps

    def enter(self, state: VipState) -> None:
        """Change the state and cancel the timers of the previous state."""
        self.state = state
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()

    def call_later(self, delay_s: float, callback: Callable[..., None], *arguments: object) -> None:
        """Schedule a callback that is cancelled by the next state change."""
        self._timers.append(asyncio.get_running_loop().call_later(delay_s, callback, *arguments))
