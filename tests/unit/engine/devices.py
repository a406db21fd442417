"""Fence devices of the test cluster, with a configurable latency and injectable faults."""

from typing import TYPE_CHECKING

from hamgr.model.effects import CancelDevice, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import MILLISECOND, Duration, NodeName, Power

if TYPE_CHECKING:
    from tests.unit.engine.cluster import Cluster


class Devices:
    """All fence devices of a cluster."""

    def __init__(self, cluster: "Cluster") -> None:
        self.faults: set[tuple[str, str]] = set()
        """Pairs of a device and a fault. The fault is an action that fails, "" if all actions fail,
        `ignores_off` if `off` succeeds without effect, or `fakes_off` if `status` then also reports
        that the power is off.
        """
        self.latency: Duration = 5 * MILLISECOND
        self.boot_time: Duration = 0
        """The time from power-on to boot. With 0, a node boots only when the test boots it."""
        self._cluster = cluster
        self._waiting: dict[tuple[NodeName, int], RunDevice] = {}

    def do(self, node: NodeName, effect: RunDevice | CancelDevice) -> None:
        """Run a command from `node` after its delay, or cancel one that has not started."""
        if isinstance(effect, RunDevice):
            self._waiting[node, effect.run] = effect
            self._cluster.after(effect.delay, lambda: self._begin(node, effect.run), node)
        elif (command := self._waiting.pop((node, effect.run), None)) is not None:
            self._cluster.log(node, f"DEVICE {command.device}: {command.action} cancelled")
            answer = DeviceAnswered(run=command.run, ok=False, cancelled=True)
            self._cluster.after(0, lambda: self._cluster.deliver(node, answer), node)

    def _begin(self, node: NodeName, run: int) -> None:
        command = self._waiting.pop((node, run), None)
        if command is not None and node in self._cluster.engines:
            self._cluster.log(node, f"DEVICE {command.device}: {command.action} {command.node}")
            self._cluster.after(self.latency, lambda: self._act(node, command), node)

    def _act(self, node: NodeName, command: RunDevice) -> None:
        cluster, action = self._cluster, command.action
        faults = {fault for name, fault in self.faults if name == command.device}
        fails = not faults.isdisjoint({action, ""})
        if action == "off" and not fails and faults.isdisjoint({"ignores_off", "fakes_off"}):
            cluster.crash(command.node)
        if action == "on" and not fails and self.boot_time:
            cluster.after(self.boot_time, lambda: self._boot(command.node), command.node)
        is_on = command.node in cluster.engines and "fakes_off" not in faults
        cluster.deliver(
            node,
            DeviceAnswered(
                run=command.run,
                ok=not fails,
                reason="timed out" * fails,
                power=Power.ON if is_on else Power.OFF,
            ),
        )

    def _boot(self, node: NodeName) -> None:
        if node not in self._cluster.engines:
            self._cluster.boot(node)
