"""Nodes with replicated attributes, using fakes for the disk and ZooKeeper."""

from collections.abc import Callable

import msgspec

from hamgr.adapters.attributes.persistence import SavedAttributes
from hamgr.adapters.attributes.replication import ConfiguredAttributes, SharedAttributes
from hamgr.adapters.attributes.store import Lifetime

REBOOT, FOREVER = Lifetime.REBOOT, Lifetime.FOREVER
GIVEN: ConfiguredAttributes = {"n1": {"disk": "ssd"}, "n2": {}, "n3": {}}


class Disk:
    """An in-memory replacement for AttributeFile."""

    def __init__(self) -> None:
        self.data = msgspec.json.encode(SavedAttributes())

    def load(self) -> SavedAttributes:
        return msgspec.json.decode(self.data, type=SavedAttributes)

    def save_soon(self, collect: Callable[[], SavedAttributes]) -> None:
        self.data = msgspec.json.encode(collect())

    async def close(self) -> None:
        pass


class Node(SharedAttributes):
    """A node that reaches all others, and records the calls of its listeners."""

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
        self.published: list[str] = []
        self.publish = self.published.append
        name_ = name
        self.local_changes: list[tuple[str, str | None]] = []
        self.cluster_changes: list[tuple[str, str | None]] = []
        self.listen(
            lambda node, name, value: (
                self.local_changes if node == name_ else self.cluster_changes
            ).append((name, value))
        )


class Records:
    """An in-memory replacement for the attribute records in ZooKeeper."""

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.writes: list[str] = []

    def carry(self, *nodes: Node) -> None:
        """Let the nodes read and write records until none has anything left to write."""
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
