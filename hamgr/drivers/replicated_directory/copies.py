"""The rules by which a copy joins the volume. The functions are pure.

GlusterFS takes a brick for current unless another one has recorded that it missed a change. An
empty brick could therefore hide the files. So a new copy starts its brick only when both other
copies have *recorded* it, and no mount still writes without it. A copy that has joined records a
new one by marking all files as missing there. Three new copies record each other without marks,
which creates the volume.
"""

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName


class Copy(Struct, frozen=True, kw_only=True):
    """The state of a copy, which is stored with its files before it is published."""

    id: str
    """A random value, by which a replaced disk differs from its predecessor."""
    owner: int
    """The numeric ID of the directory's user. It is fixed once the copy has joined."""
    has_joined: bool = False
    recorded: dict[NodeName, str] = {}
    """The IDs of the other copies."""
    dropped: tuple[str, ...] = ()
    """The IDs of former copies. Nothing has recorded what they have missed since."""


class CopyReport(Struct, frozen=True, kw_only=True):
    """What a node publishes in an attribute."""

    copy: Copy | None = None
    hosts: tuple[NodeName, ...] = ()
    """The nodes to which its mount writes, or will write. Empty if that is unknown."""
    has_backlog: bool = False
    """Its copy has changes that another one lacks."""


Reports = Mapping[NodeName, CopyReport]
"""The reports of the group's other nodes that are online. A missing attribute is `CopyReport()`."""


def other_copies(volume: Volume, reports: Reports) -> dict[NodeName, Copy]:
    """Return the known copies of the other hosts."""
    return {node: each.copy for node, each in reports.items() if node in volume.hosts and each.copy}


def with_dropped(own: Copy, volume: Volume, reports: Reports) -> Copy:
    """Return a host's copy after it has dropped those of the nodes that are no longer hosts."""
    kept = {node: each for node, each in own.recorded.items() if node in volume.hosts}
    dropped = {*own.dropped}
    dropped.update(
        each for other in other_copies(volume, reports).values() for each in other.dropped
    )
    if own.has_joined:
        dropped.update(each for node, each in own.recorded.items() if node not in kept)
    return replace(own, recorded=kept, dropped=tuple(sorted(dropped)))


def unrecorded(own: Copy, volume: Volume, reports: Reports) -> dict[NodeName, str]:
    """Return the IDs of the copies that a host has to record."""
    return {
        node: other.id
        for node, other in other_copies(volume, reports).items()
        if own.recorded.get(node) != other.id and not (own.has_joined and other.has_joined)
    }


def join_obstacle(own: Copy, volume: Volume, reports: Reports) -> str:
    """Return why a new copy must not start its brick yet, or ""."""
    others = other_copies(volume, reports)
    for node in volume.hosts:
        recorded = others[node].recorded.get(volume.node) if node in others else None
        if node != volume.node and recorded != own.id:
            return f"the new copy on {volume.node} waits for {node}, which must be online"
    for node, report in reports.items():
        if report.hosts != volume.hosts:
            return f"the new copy on {volume.node} waits until the mount on {node} knows it"
        is_former = report.copy is not None and report.copy.has_joined
        if is_former and not any(each.has_joined for each in others.values()):
            return f"only {node} has the files; make it one of the group's first three nodes"
    return ""


def owners(own: Copy | None, volume: Volume, reports: Reports) -> dict[NodeName, int]:
    """Return the user IDs that the local one must equal: those of joined copies, or else of all."""
    known = other_copies(volume, reports) | ({volume.node: own} if own else {})
    joined = {node: each for node, each in known.items() if each.has_joined}
    return {node: each.owner for node, each in (joined or known).items()}
