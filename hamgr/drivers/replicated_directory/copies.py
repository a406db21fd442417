"""The rules by which a copy joins the volume. The functions are pure.

GlusterFS takes a brick for current unless another one has recorded that it missed a change. An
empty brick could therefore hide the files. So a new copy starts its brick only when both other
copies have *recorded* it, and no mount still writes without it. A copy that has joined records a
new one by marking all files as missing there. Three new copies record each other without marks,
which creates the volume.

Nothing has recorded what a copy lacks after its disk has returned to a snapshot. So each pair of
copies counts *rounds*. A copy begins the next round only when the other has reached its own, and
stores it before publishing it. A copy that is two rounds behind has therefore lost writes, and can
never catch up. It is dropped.

A more recent snapshot looks like a power cut. So before a brick starts, the other two copies mark
all that has changed since its last round as missing there, and its own node then compares the names
in the changed directories (`missed_names`). If one of the two does not run, the brick starts at
once, because the files are unavailable without it. tests/models/copies.pml checks these rules.

A volume that grows from a plain directory has a new *origin*. Copies of different origins ignore
each other, because neither has recorded what the other lacks. No node mounts the volume for users
until the plain directory has been given up (tests/models/plain_directory.pml).
"""

from collections.abc import Collection, Mapping

from msgspec import Struct
from msgspec.structs import replace

from hamgr.drivers.replicated_directory.growth_state import GrowthProgress
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.errors import Finding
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
    offers_seed: str = ""
    """The ID of a recorded copy that lacks so many files that it should be seeded (see `bulk`)."""
    group: int = 0
    """The numeric ID of the user's group, for the arbiter, whose machine need not have the user."""
    is_arbiter: bool = False
    origin: str = ""
    """The ID of the copy beside the plain directory from which the volume has grown, or ""."""
    is_unfilled: bool = False
    """That plain directory may still be in use."""

    @property
    def is_source(self) -> bool:
        """Whether its node has the plain directory from which the volume is being filled."""
        return self.is_unfilled and self.origin == self.id

    @property
    def current_key(self) -> str:
        """The key in `Rounds` of a Unix time up to which this copy has all changes."""
        return f"{self.id}-current"


class CopyReport(Struct, frozen=True, kw_only=True):
    """What a node publishes in an attribute."""

    copy: Copy | None = None
    hosts: tuple[NodeName, ...] = ()
    """The nodes to which its mount writes, or will write. Empty if that is unknown."""
    has_backlog: bool = False
    """Its copy has changes that another one lacks."""
    is_seeding: bool = False
    """Its new copy is receiving the files in bulk, and cannot be healed until that has ended."""
    rounds: dict[str, int] = {}
    reached: tuple[NodeName, ...] = ()
    """The hosts whose bricks answer its mount."""
    request: str = ""
    """A random value while its brick waits for the marks of the other copies."""
    requests_all_names: bool = False
    """`missed_names` has failed, so the marks must cover each name in a changed directory."""
    answered: tuple[str, ...] = ()
    """The current requests of other nodes for which it has set its marks."""
    growth: GrowthProgress | None = None
    """Set while the node has the files in a plain directory."""
    is_unused: bool = False
    """The service is neither started nor starting on the node."""
    is_sufficient: bool = False
    """No node uses the files, and its copy has since been found to lack nothing."""
    awaited: NodeName = ""
    """From the arbiter: the unreachable server that alone has some changes."""
    warning: str = ""
    shortage: Finding | None = None
    """The findings of the arbiter, for which the status has no service."""


Reports = Mapping[NodeName, CopyReport]
"""The reports of the group's other nodes that are online. A missing attribute is `CopyReport()`."""
Rounds = Mapping[str, int]
"""A copy's round with each other copy. The key consists of both IDs, so a new copy begins at 0.

Under a single ID is the Unix time of a round of that copy, by the clock of its node.
"""


def attribute_name(path: str) -> str:
    """Return the name of the attribute in which a node publishes its report."""
    return f"files:{path}"


def other_copies(volume: Volume, reports: Reports) -> dict[NodeName, Copy]:
    """Return the known copies of the other hosts."""
    return {node: each.copy for node, each in reports.items() if node in volume.hosts and each.copy}


def required_origin(own: Copy | None, volume: Volume, reports: Reports) -> str:
    """Return the origin that the copy of a host without a plain directory must have."""
    others = other_copies(volume, reports)
    is_in_use = own is not None and own.has_joined and not own.is_unfilled
    for node, other in others.items():
        # Only the configuration lets a plain directory displace files that users have written. The
        # directory could be a leftover, or come from a snapshot.
        if other.is_source and (node == volume.source or not is_in_use):
            return other.origin
    origins = [each.origin for each in others.values() if each.has_joined]
    needed = 2 if own and own.has_joined else 1
    if len(origins) >= needed and len({*origins}) == 1:
        return origins[0]
    return own.origin if own else ""


def of_origin(origin: str, reports: Reports) -> Reports:
    """Return the reports without the copies of other origins."""
    return {
        node: replace(each, copy=None) if each.copy and each.copy.origin != origin else each
        for node, each in reports.items()
    }


def is_filled(origin: str, volume: Volume, reports: Reports) -> bool:
    """Return whether the volume has no plain directory, as far as the other copies show."""
    others = other_copies(volume, of_origin(origin, reports)).values()
    return not origin or any(not each.is_unfilled for each in others)


def next_rounds(own: Copy, rounds: Rounds, reports: Reports, now: int) -> dict[str, int]:
    """Return the rounds that a copy may store now. It keeps all, for a former copy may return."""
    leads = _leads(own, rounds, reports)
    begun = {pair: rounds.get(pair, 0) + 1 for pair in leads if leads[pair] in (0, 1)}
    times = {
        each.copy.id: each.rounds[each.copy.id]
        for each in reports.values()
        if each.copy and each.copy.id in each.rounds
    }
    return {**rounds, **begun, **times, own.id: now} if begun else {**rounds}


def awaits_marks(request: str, volume: Volume, reports: Reports) -> bool:
    """Return whether both other copies run, and one of their nodes has yet to answer a request."""
    return any(request not in each.answered for each in _marking_reports(volume, reports))


def is_answered(request: str, volume: Volume, reports: Reports) -> bool:
    """Return whether both other copies run, and have the marks for a request."""
    return bool(_marking_reports(volume, reports)) and not awaits_marks(request, volume, reports)


def _marking_reports(volume: Volume, reports: Reports) -> list[CopyReport]:
    """Return the reports of the hosts that can set marks: none, unless both other copies run."""
    others = {*volume.hosts} - {volume.node}
    if not others <= reports.keys():
        return []
    mounted = [reports[node] for node in others if reports[node].reached]
    are_running = all(others <= {*each.reached} for each in mounted)
    return mounted if are_running else []


def is_rolled_back(own: Copy, rounds: Rounds, reports: Reports) -> bool:
    """Return whether another copy proves that this one has lost what it had stored."""
    return any(lead > 1 for lead in _leads(own, rounds, reports).values())


def _leads(own: Copy, rounds: Rounds, reports: Reports) -> dict[str, int]:
    """Return by how many rounds each copy is ahead. One that has not joined has no better files."""
    others = {
        _pair(own, each.copy): each.rounds
        for each in of_origin(own.origin, reports).values()
        if own.has_joined and each.copy and each.copy.has_joined
    }
    return {pair: other.get(pair, 0) - rounds.get(pair, 0) for pair, other in others.items()}


def _pair(own: Copy, other: Copy) -> str:
    return "".join(sorted((own.id, other.id)))


def is_dispensable(node: NodeName, hosts: Collection[NodeName], reports: Reports) -> bool:
    """Return whether a host's copy has nothing that another host lacks.

    `reports` includes its own. Each file must be on two copies before one of them is dropped.
    """
    report = reports[node]
    if not (own := report.copy) or not own.has_joined:
        return True
    others = {host: reports.get(host, CopyReport()).copy for host in hosts if host != node}
    # Trust an empty backlog only after a round with each other copy. That round shows that the
    # backlog was read after the copy had been recorded, and so includes what the copy lacks.
    return not report.has_backlog and all(
        other and own.recorded.get(host) == other.id and _pair(own, other) in report.rounds
        for host, other in others.items()
    )


def with_dropped(own: Copy, rounds: Rounds, volume: Volume, reports: Reports) -> Copy:
    """Return a host's copy after it has dropped those of former hosts, or itself if outdated."""
    kept = {node: each for node, each in own.recorded.items() if node in volume.hosts}
    dropped = {*own.dropped, *([own.id] if is_rolled_back(own, rounds, reports) else ())}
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
            return f"the new copy on {volume.node} waits until {node} is online and knows it"
    for node, report in reports.items():
        if report.hosts != volume.hosts:
            return f"the new copy on {volume.node} waits until the mount on {node} knows it"
        is_former = report.copy is not None and report.copy.has_joined
        if is_former and not any(each.has_joined for each in others.values()):
            return f"only {node} has the files; make it one of the group's first three nodes"
    joined = [node for node, each in others.items() if each.has_joined]
    # The arbiter never joins first. So if only its copy has joined, both others have been lost.
    if volume.is_arbiter and not joined:
        return f"the new copy on {volume.node} waits for those of the servers"
    if joined == [volume.arbiter]:
        return (
            f"both servers have lost their copies; delete {volume.directory} on {volume.arbiter}, "
            "and restore a backup"
        )
    return ""


def is_seed_offered(own: Copy, volume: Volume, reports: Reports) -> bool:
    """Return whether both other copies offer a seed, and so can serve the users during it."""
    offers = [each.offers_seed for each in other_copies(volume, reports).values()]
    return offers == [own.id, own.id]


def owners(own: Copy | None, volume: Volume, reports: Reports) -> dict[NodeName, int]:
    """Return the user IDs that the local one must equal: those of joined copies, or else of all."""
    known = other_copies(volume, reports) | ({volume.node: own} if own else {})
    known.pop(volume.arbiter, None)
    joined = {node: each for node, each in known.items() if each.has_joined}
    return {node: each.owner for node, each in (joined or known).items()}
