"""Node attributes for running a driver without ZooKeeper."""

from hamgr.adapters.attributes.store import Lifetime, Listener
from hamgr.model.types import NodeName


class LocalAttributes:
    """An unreplicated, in-memory implementation of `Attributes`, for testing drivers."""

    def __init__(self) -> None:
        self._values: dict[Lifetime, dict[tuple[NodeName, str], str]] = {
            lifetime: {} for lifetime in Lifetime
        }
        self._listeners: list[Listener] = []

    def get(self, node: NodeName, name: str, lifetime: Lifetime) -> str | None:
        """Return the value of an attribute, or None if it is not set."""
        return self._values[lifetime].get((node, name))

    def set(
        self,
        node: NodeName,
        name: str,
        value: str | None,
        lifetime: Lifetime,
        private: bool = False,
    ) -> None:
        """Set an attribute, or delete it with None. `private` makes no difference here."""
        if self.get(node, name, lifetime) == value:
            return
        if value is None:
            del self._values[lifetime][node, name]
        else:
            self._values[lifetime][node, name] = value
        for listener in self._listeners:
            listener(node, name, value)

    def nodes_with(self, name: str, lifetime: Lifetime) -> tuple[NodeName, ...]:
        """Return the sorted names of the nodes that have this attribute."""
        return tuple(sorted(node for node, other in self._values[lifetime] if other == name))

    def of(self, node: NodeName) -> dict[str, str]:
        """Return all attributes of a node. A REBOOT value overrides a FOREVER value."""
        return {
            name: value
            for lifetime in (Lifetime.FOREVER, Lifetime.REBOOT)
            for (owner, name), value in self._values[lifetime].items()
            if owner == node
        }

    def unpublished(self) -> tuple[object, ...]:
        """Return an empty tuple, because nothing is replicated."""
        return ()

    def listen(self, listener: Listener) -> None:
        """Call `listener` whenever any attribute changes."""
        self._listeners.append(listener)
