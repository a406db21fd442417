"""Fence devices of stories: they take what time they are given, and may fail, lie or fool."""

from typing import TYPE_CHECKING

from hamgr.model.effects import CancelDevice, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import MILLISECOND, Duration, NodeName, Power

if TYPE_CHECKING:
    from tests.unit.engine.cluster import Cluster


class Devices:
    """All devices of a cluster."""

    def __init__(self, cluster: "Cluster") -> None:
        self.faults: set[tuple[str, str]] = set()
        """By device: an action that fails, or all (""); `lies`: it does nothing; `fools`: it says
        besides that the power is off."""
        self.takes: Duration = 5 * MILLISECOND
        self.boot_time: Duration = 0
        """What is switched on boots after so long; 0: when its story says so."""
        self._cluster = cluster
        self._waiting: dict[tuple[NodeName, int], RunDevice] = {}

    def do(self, node: NodeName, effect: RunDevice | CancelDevice) -> None:
        """Have a device act for a node, after the order's delay, or call off what has not begun."""
        if isinstance(effect, RunDevice):
            self._waiting[node, effect.run] = effect
            self._cluster.after(effect.delay, lambda: self._begin(node, effect.run), node)
        elif (order := self._waiting.pop((node, effect.run), None)) is not None:
            self._cluster.log(node, f"DEVICE {order.device}: {order.action} is called off")
            answer = DeviceAnswered(run=order.run, ok=False, cancelled=True)
            self._cluster.after(0, lambda: self._cluster.deliver(node, answer), node)

    def _begin(self, node: NodeName, run: int) -> None:
        order = self._waiting.pop((node, run), None)
        if order is not None and node in self._cluster.engines:
            self._cluster.log(node, f"DEVICE {order.device}: {order.action} {order.node}")
            self._cluster.after(self.takes, lambda: self._act(node, order), node)

    def _act(self, node: NodeName, order: RunDevice) -> None:
        cluster, action = self._cluster, order.action
        said = {what for name, what in self.faults if name == order.device}
        fails = not said.isdisjoint({action, ""})
        if action == "off" and not fails and said.isdisjoint({"lies", "fools"}):
            cluster.crash(order.node)
        if action == "on" and not fails and self.boot_time:
            cluster.after(self.boot_time, lambda: self._boot(order.node), order.node)
        is_on = order.node in cluster.engines and "fools" not in said
        cluster.deliver(
            node,
            DeviceAnswered(
                run=order.run,
                ok=not fails,
                reason="timed out" * fails,
                power=Power.ON if is_on else Power.OFF,
            ),
        )

    def _boot(self, node: NodeName) -> None:
        if node not in self._cluster.engines:
            self._cluster.boot(node)
