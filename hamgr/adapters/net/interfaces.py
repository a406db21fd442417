"""Which interface of this node a VIP belongs on.

Says of each group whether this node's interfaces can serve it (rule 12).
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from hamgr.adapters.net.netlink import Presence, Rtnetlink
from hamgr.adapters.net.vip import Nic, Place, Vip
from hamgr.model.events import ConditionChanged
from hamgr.model.types import GroupName
from hamgr.ports import Post


class Sighting(NamedTuple):
    """Where one VIP is, or belongs, on this node."""

    interface: str
    """Empty when no interface fits."""
    present: bool
    lifetime_s: int | None = None
    """What is left of its lifetime when present; None: it does not expire."""


def place_for(
    vip: Vip,
    nics: Mapping[int, Nic],
    own: Iterable[Presence],
) -> Place | str:
    """Return where a VIP belongs, or why there is no such place. `own` has no VIPs in it.

    A VIP is added with the full prefix length, 32 or 128, whenever the interface has an address of
    its own in the subnet, and thereby the route: so it is nobody's secondary address, and neither
    the removal of the node's own address nor that of another VIP takes it along
    (ip-sysctl: promote_secondaries). An interface without one, which must be named, gets the route
    to the clients with the VIP, by its configured prefix.
    """
    near = [
        presence
        for presence in own
        if presence.nic in nics and vip.shares_subnet(presence.packed, presence.prefix)
    ]
    if vip.interface is None:
        if not near:
            return (
                f"no interface has an address in {vip.subnet}: give one an address there, or "
                f"name the interface of {vip.address}"
            )
        best = min(near, key=lambda presence: (-presence.prefix, presence.nic))
        return Place(nics[best.nic], 8 * len(vip.packed), True)
    named = next((nic for nic in nics.values() if nic.name == vip.interface), None)
    if named is None:
        return f"there is no interface {vip.interface}"
    covered = any(presence.nic == named.index for presence in near)
    return Place(named, 8 * len(vip.packed) if covered else vip.prefix, covered)


def settle(
    old: Place | None, found: Place | str, nics: Mapping[int, Nic], active: bool
) -> Place | None:
    """Return the place of a VIP that had one, now that another look was taken.

    One that is in use is left alone as long as its interface is there, whatever becomes of the
    node's own addresses: restarting the network's configuration flushes them for a moment.
    """
    if active and old is not None and old.nic.index in nics:
        stays = isinstance(found, str) or found.nic.index == old.nic.index
        if stays:
            return Place(nics[old.nic.index], old.prefix, old.covered)
    return None if isinstance(found, str) else found


def look(vips: Sequence[Vip]) -> list[Sighting]:
    """Return where this node's kernel has each VIP, or would have it: for who has no agent to ask.

    `vips`: all that are configured, none of which counts as the node's own address. Raises OSError.
    """
    nics, addresses = _seen()
    own = _own(addresses, vips)
    return [_sighting(vip, nics, own, addresses) for vip in vips]


def homeless(vips: Sequence[Vip], others: Sequence[Vip]) -> list[str]:
    """Return why each of these VIPs that has no place on this node has none, wherever it is now.

    `others`: those that are configured as well, none of which counts as the node's own. Raises
    OSError.
    """
    nics, addresses = _seen()
    own = _own(addresses, (*vips, *others))
    found = (place_for(vip, nics, own) for vip in vips)
    return [reason for reason in found if isinstance(reason, str)]


def _seen() -> tuple[dict[int, Nic], list[Presence]]:
    netlink = Rtnetlink()
    try:
        return {nic.index: nic for nic in netlink.links()}, netlink.addresses()
    finally:
        netlink.close()


def _own(addresses: Sequence[Presence], vips: Sequence[Vip]) -> list[Presence]:
    virtual = {vip.packed for vip in vips}
    return [one for one in addresses if one.packed not in virtual]


def _sighting(
    vip: Vip, nics: Mapping[int, Nic], own: Sequence[Presence], addresses: Sequence[Presence]
) -> Sighting:
    for one in addresses:
        if one.packed == vip.packed and one.nic in nics:
            return Sighting(nics[one.nic].name, True, one.lifetime_s)
    place = place_for(vip, nics, own)
    return Sighting("" if isinstance(place, str) else place.nic.name, False)


STEADY_S = 1.0
"""A link is called good again after so long without a fault: it often flaps as it comes up, and a
switch port may not forward at first; a group must not follow each of its moves. Its loss is told
at once."""


class LinkWatch:
    """Posts ConditionChanged for a group when its interfaces fail, and when they are well again.

    A group whose interfaces have never failed is not spoken of.
    """

    def __init__(self, post: Post) -> None:
        self._post = post
        self._needs: dict[GroupName, Mapping[int, str]] = {}
        self._nics: dict[int, Nic] = {}
        self._missing: dict[GroupName, str] = {}
        self._told: dict[GroupName, str] = {}
        self._recovering: dict[GroupName, asyncio.TimerHandle] = {}

    def need(self, group: GroupName, nics: Mapping[int, str], missing: str = "") -> None:
        """Say which interfaces (index: name) a group depends on, or why it has none."""
        self._needs[group], self._missing[group] = nics, missing

    def forget(self, group: GroupName) -> None:
        """Speak of this group no more; what was said of it does not hold any longer."""
        self._needs.pop(group, None)
        self._missing.pop(group, None)
        self._stop_recovery(group)
        if self._told.pop(group, None):
            self._post(ConditionChanged(group=group, ok=True, reason="not configured any more"))

    def see_all(self, nics: Mapping[int, Nic]) -> None:
        """Take note of the state of every interface that there is."""
        self._nics = dict(nics)
        self.judge()

    def see(self, nic: Nic, there: bool) -> None:
        """Take note of one interface's state, or that it is gone."""
        self._nics.pop(nic.index, None)
        if there:
            self._nics[nic.index] = nic
        self.judge(nic.index)

    def judge(self, changed: int | None = None) -> None:
        """Tell what has changed, for the groups that depend on this interface, or for all."""
        for group, needs in self._needs.items():
            if changed is None or changed in needs:
                self._judge(group)

    def close(self) -> None:
        """Say no more."""
        for timer in self._recovering.values():
            timer.cancel()
        self._recovering.clear()

    def _judge(self, group: GroupName) -> None:
        fault = self._missing[group] or "; ".join(
            filter(
                None,
                (
                    self._nics[index].fault if index in self._nics else f"{name} is gone"
                    for index, name in self._needs[group].items()
                ),
            )
        )
        if fault:
            self._stop_recovery(group)
            if fault != self._told.get(group):
                self._told[group] = fault
                self._post(ConditionChanged(group=group, ok=False, reason=fault))
        elif group in self._told and group not in self._recovering:
            self._recovering[group] = asyncio.get_running_loop().call_later(
                STEADY_S, self._recovered, group
            )

    def _recovered(self, group: GroupName) -> None:
        self._stop_recovery(group)
        was = self._told.pop(group)
        self._post(
            ConditionChanged(
                group=group, ok=True, reason=f"well for {STEADY_S:g} s; before that, {was}"
            )
        )

    def _stop_recovery(self, group: GroupName) -> None:
        timer = self._recovering.pop(group, None)
        if timer is not None:
            timer.cancel()
