"""The interface to node attributes.

Reads and writes return at once from local state, and `replication` propagates the writes
afterwards. Any node may set the attributes of any other node. For example, the pgsql resource agent
on a primary sets the promotion scores of its replicas.
"""

from collections.abc import Callable
from enum import Enum
from typing import Protocol

from hamgr.model.types import NodeName

INFINITY = 1_000_000
"""The value of INFINITY, which is also the highest score (Pacemaker Explained, "Scores")."""
SCORE_PREFIX = "master-"
"""Pacemaker keeps the promotion score of resource NAME in the attribute master-NAME."""
CLUSTER: NodeName = ""
"""Used instead of a node name for cluster-wide attributes (crm_attribute --type crm_config)."""

Listener = Callable[[NodeName, str, str | None], None]
"""Receives the node, name and new value of a changed attribute. None means deleted."""


class InvalidAttributeError(ValueError):
    """An attribute cannot be set, because the node is unknown or a size limit is exceeded."""


class Lifetime(Enum):
    """How long a value is kept."""

    REBOOT = "reboot"
    """Until the node reboots. Other nodes do not see the value while the node is offline."""
    FOREVER = "forever"
    """Until it is deleted."""


class Attributes(Protocol):
    """The attributes of all nodes. A name can have a separate value for each lifetime."""

    def get(self, node: NodeName, name: str, lifetime: Lifetime) -> str | None:
        """Return the value of an attribute, or None if it is not set."""

    def set(
        self,
        node: NodeName,
        name: str,
        value: str | None,
        lifetime: Lifetime,
        private: bool = False,
    ) -> None:
        """Set an attribute, or delete it with None. Raises InvalidAttributeError.

        A `private` attribute belongs to the local node, lasts until a reboot, and is not
        replicated.
        """

    def nodes_with(self, name: str, lifetime: Lifetime) -> tuple[NodeName, ...]:
        """Return the sorted names of the nodes that have this attribute."""

    def of(self, node: NodeName) -> dict[str, str]:
        """Return all attributes of a node. A REBOOT value overrides a FOREVER value."""

    def unpublished(self) -> tuple[object, ...]:
        """Return the updates to other nodes' and the cluster's attributes not yet in ZooKeeper."""

    def listen(self, listener: Listener) -> None:
        """Call `listener` in the event loop whenever a local or cluster attribute changes."""


def parse_score(value: str) -> int:
    """Parse a score such as "100" or "-INFINITY", limited to ±INFINITY. Raises ValueError."""
    sign = -1 if value.startswith("-") else 1
    digits = value.lstrip("+-").strip()
    number = INFINITY if digits.upper() in ("INFINITY", "INF") else int(digits)
    return sign * min(number, INFINITY)
