"""An imaginary newer version of hamgr, for testing rolling upgrades.

The newer version appends a field to its heartbeats and adds a field to the plan and to each group
in it. The current version must ignore the former and preserve the latter (see `hamgr.model.codec`),
because any agent can be the leader during an upgrade.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from hamgr.model.codec import HeartbeatCodec
from hamgr.model.effects import Op, Write
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import Plan
from hamgr.model.types import NodeName
from tests.simulator.hosts.environment import KEY, Version
from tests.simulator.hosts.zookeeper import Commit

FIELD = "since_2"
"""The field that the newer version adds to the plan and its groups."""


class NewerHeartbeat(Heartbeat, frozen=True, kw_only=True, array_like=True):
    """A heartbeat with one additional field, as a future version of hamgr might send it."""

    load: int = 0


class NewerWire(HeartbeatCodec):
    """The heartbeat codec of a simulated future version of hamgr, for testing rolling upgrades."""

    def __init__(self, cluster: str, keys: Sequence[bytes]) -> None:
        super().__init__(cluster, keys)
        self._decoder = msgspec.msgpack.Decoder(NewerHeartbeat)

    def encode(self, heartbeat: Heartbeat, to: NodeName) -> bytes:
        """Return the datagram for a heartbeat, including the additional field."""
        fields: dict[str, Any] = {**asdict(heartbeat), "load": 7}
        return super().encode(NewerHeartbeat(**fields), to)


class NewerVersion(Version):
    """The formats of the newer version."""

    number = 2

    def __init__(self, cluster: str) -> None:
        super().__init__(NewerWire(cluster, [KEY]))

    def convert(self, write: Write) -> Write:
        """Add the new field to each plan in the transaction."""
        return replace(write, ops=tuple(_with_field(op) for op in write.ops))


def lost_fields(before: Plan | None, commit: Commit, plan: Plan) -> str:
    """Return an error if rewriting the plan lost the field that a simulated newer version added.

    `before` is the previous plan. Returns "" if nothing was lost.
    """
    if before is None:
        return ""
    lost = [
        name
        for name, group in before.groups.items()
        if FIELD in group.extra and FIELD not in plan.groups[name].extra
    ]
    if FIELD in before.extra and FIELD not in plan.extra:
        lost.append("the plan")
    return f"{commit.by} dropped unknown fields from {', '.join(lost)}" if lost else ""


def _with_field(op: Op) -> Op:
    if not isinstance(op.record, Plan):
        return op
    groups = {
        name: replace(group, extra={**group.extra, FIELD: group.max_epoch})
        for name, group in op.record.groups.items()
    }
    extra = {**op.record.extra, FIELD: op.record.revision}
    return replace(op, record=replace(op.record, groups=groups, extra=extra))
