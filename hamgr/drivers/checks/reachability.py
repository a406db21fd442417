"""Decides whether a group must leave a node on which peers cannot reach its VIP (rule 12.21).

Observers exchange complaints only while a VIP does not answer them. This module uses no clock or
I/O. Times are seconds on the local monotonic clock.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.probes import ProbeKind, Target
from hamgr.model.types import Epoch, NodeName

COMPLAINT_TTL_S = 4.0
EXCLUSION_TTL_S = 10.0
"""How long a former holder stays ineligible without further evidence."""


class ProbedGroup(NamedTuple):
    """Where a group is active, and which other nodes probe it."""

    holder: NodeName
    """Empty for a clone, and if the group is not active."""
    epoch: Epoch
    observers: tuple[NodeName, ...]
    active: tuple[NodeName, ...] = ()
    """The nodes on which the group is up."""


class Complaint(Struct, frozen=True, kw_only=True):
    """An observer's message that a VIP does not answer."""

    target: Target
    epoch: Epoch
    source: str
    """The observer's own address in the VIP's subnet, or ""."""
    reaches: tuple[NodeName, ...] = ()
    """The other observers whose `source` answers the same kind of probe."""
    is_sustained: bool = False
    """For `move_after`, the VIP has not answered although another observer has."""
    has_answered: bool = False
    """The observer has had an answer before, so no firewall forbids the probe."""
    has_moved: bool = False
    """The failure was already sustained on another holder."""


class Reachability:
    """The reachability of one group's VIPs, as one node knows it."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._answered: set[Target] = set()
        self._since: tuple[Epoch, float] | None = None
        """The epoch and the beginning of the failure during which other observers answer."""
        self._alone_since: float | None = None
        """The beginning of an ARP/ND failure of which no other observer complains."""
        self._unreachable_host = ""
        """The VIP for which that has lasted for `move_after`."""
        self._failed_on: set[NodeName] = set()
        """The holders on which the current failure was sustained."""
        self._complaints: dict[NodeName, tuple[Complaint, float]] = {}
        self._exclusion = ""
        self._excluded_until = 0.0

    def receive(self, sender: NodeName, complaint: Complaint, now: float) -> None:
        """Store another observer's complaint."""
        self._complaints[sender] = complaint, now

    def complaints(self, epoch: Epoch, now: float) -> Iterator[tuple[NodeName, Complaint]]:
        """Yield the current complaints of other nodes about this epoch."""
        for sender, (complaint, at) in self._complaints.items():
            if complaint.epoch == epoch and now - at < COMPLAINT_TTL_S:
                yield sender, complaint

    def passed(self, targets: Collection[Target]) -> None:
        """Record that these targets have answered this node, and that all VIPs answered."""
        self._answered.update(targets)
        self._since = None
        self._exclusion = ""
        self._alone_since = None
        self._unreachable_host = ""
        self._failed_on.clear()

    def failed(
        self,
        target: Target,
        placement: ProbedGroup,
        source: str,
        reaches: tuple[NodeName, ...],
        move_after_s: float,
        now: float,
    ) -> Complaint:
        """Record that a VIP did not answer this node. Return the complaint for the others."""
        if target.kind is not ProbeKind.ARP or any(self.complaints(placement.epoch, now)):
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now
        elif now - self._alone_since >= move_after_s:
            self._unreachable_host = target.host
        if not reaches:
            self._since = None
            self._excluded_until = now + EXCLUSION_TTL_S  # This node may still be partitioned.
        elif self._since is None or self._since[0] != placement.epoch:
            self._since = placement.epoch, now
        is_sustained = self._since is not None and now - self._since[1] >= move_after_s
        if is_sustained:
            self._failed_on.add(placement.holder)
        return Complaint(
            target=target,
            epoch=placement.epoch,
            source=source,
            reaches=reaches,
            is_sustained=is_sustained,
            has_answered=target in self._answered,
            has_moved=bool(self._failed_on - {placement.holder}),
        )

    def exclusion(
        self, placement: ProbedGroup | None, members: Collection[NodeName], now: float
    ) -> str:
        """Return why this node must not run the group, or "". `members` are the group's nodes."""
        host, self._unreachable_host = self._unreachable_host, ""
        # Only a node of the group is certain to be on the network, and to complain as well.
        others = {*placement.observers} & {*members} - {self._node} if placement else ()
        if placement is not None and placement.holder == self._node:
            self._alone_since = None
            self._exclusion = self._find_exclusion(placement, members, now)
            self._excluded_until = now + EXCLUSION_TTL_S
            if self._exclusion:
                self._failed_on.add(self._node)
        elif host and others and self._node in members:
            self._exclusion = f"{host} answers {min(others)}, but not this node"
        elif now >= self._excluded_until:
            self._exclusion = ""
        return self._exclusion

    def _find_exclusion(
        self, placement: ProbedGroup, members: Collection[NodeName], now: float
    ) -> str:
        complaints = dict(self.complaints(placement.epoch, now))
        # An observer outside the group may be on another network, and then sends nothing.
        if any(node in members and node not in complaints for node in placement.observers):
            return ""
        if any(each.has_moved for each in complaints.values()):
            return ""
        sustained = {node: each for node, each in sorted(complaints.items()) if each.is_sustained}
        for node, first in sustained.items():
            for peer, second in sustained.items():
                is_allowed = first.target.kind is ProbeKind.ARP or first.has_answered
                is_mutual = peer in first.reaches and node in second.reaches
                if is_allowed and is_mutual and first.target == second.target:
                    return f"{node} and {peer} reach each other, but not {first.target.host} here"
        return ""
