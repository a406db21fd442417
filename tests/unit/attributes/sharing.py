"""Nodes that share attributes, and what they share them by."""

from collections.abc import Callable

import msgspec

from hamgr.attributes.persistence import SavedAttributes
from hamgr.attributes.replication import ConfiguredAttributes, SharedAttributes
from hamgr.attributes.store import Lifetime

REBOOT, FOREVER = Lifetime.REBOOT, Lifetime.FOREVER
GIVEN: ConfiguredAttributes = {"n1": {"disk": "ssd"}, "n2": {}, "n3": {}}


class Disk:
    """In place of a node's file."""

    def __init__(self) -> None:
        self.data = msgspec.json.encode(SavedAttributes())

    def load(self) -> SavedAttributes:
        return msgspec.json.decode(self.data, type=SavedAttributes)

    def keep(self, collect: Callable[[], SavedAttributes]) -> None:
        self.data = msgspec.json.encode(collect())

    async def close(self) -> None:
        pass


class Node(SharedAttributes):
    """One node, that hears all; what its listeners are told."""

    def __init__(
        self,
        name: str,
        disk: Disk | None = None,
        boot: str = "monday",
        given: ConfiguredAttributes = GIVEN,
    ) -> None:
        self.name, self.disk = name, disk or Disk()
        super().__init__(name, given, f"{name}.{boot}", self.disk)  # type: ignore[arg-type]
        self.up = set(GIVEN)
        self.online = self.reachable = lambda: tuple(sorted(self.up))
        self.asked: list[str] = []
        self.publish = self.asked.append
        name_ = name
        self.told: list[tuple[str, str | None]] = []
        self.heard_of_cluster: list[tuple[str, str | None]] = []
        self.listen(
            lambda node, name, value: (
                self.told if node == name_ else self.heard_of_cluster
            ).append((name, value))
        )


class Records:
    """In place of ZooKeeper, with what every node has written."""

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.writes: list[str] = []

    def carry(self, *nodes: Node) -> None:
        """Let each of them read and write until nobody wants to write any more."""
        written = True
        while written:
            written = False
            for node in nodes:
                for name in dict.fromkeys((*node.names(), *self.data)):
                    node.read(name, self.data.get(name))
                    if (data := node.merged(name, self.data.get(name))) is not None:
                        self.data[name], written = data, True
                        self.writes.append(name)
                        node.read(name, data)
