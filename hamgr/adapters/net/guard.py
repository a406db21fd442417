"""Defend held VIPs against other hosts that announce them."""

from collections.abc import Callable

from hamgr.adapters.net.lan import Lan
from hamgr.adapters.net.timers import RateLimiter
from hamgr.adapters.net.vip import GroupVip
from hamgr.model.events import AddressesDisturbed
from hamgr.model.types import GroupName
from hamgr.ports import Post

DEFEND_INTERVAL_S = 0.25
"""Minimum interval between announcements in response to other hosts."""
REPORT_INTERVAL_S = 5.0
"""Minimum interval between conflict reports for a VIP, whichever hosts cause them."""


def describe_conflict(vip: GroupVip, mac: bytes) -> str:
    """Return the message for another host that uses a VIP."""
    return f"{mac.hex(':')} answers for {vip.address}"


class VipGuard:
    """Announces held VIPs again when clients may have learned another MAC address.

    `holding_group` returns the group of a VIP that this node holds under a valid lease, and None
    for any other VIP. The guard ignores the latter.
    """

    def __init__(
        self, lan: Lan, post: Post, holding_group: Callable[[GroupVip], GroupName | None]
    ) -> None:
        self._lan = lan
        self._post = post
        self._holding_group = holding_group
        self._defend = RateLimiter(self._defend_now, DEFEND_INTERVAL_S)
        self._report = RateLimiter(self._report_now, REPORT_INTERVAL_S)
        self._latest_macs: dict[GroupVip, bytes] = {}

    def defend(self, vip: GroupVip) -> None:
        """Announce a held VIP again."""
        if self._holding_group(vip) is not None:
            self._defend(vip)

    def handle_conflict(self, vip: GroupVip, mac: bytes) -> None:
        """Announce a held VIP again and report that the host with `mac` announced it.

        Clients follow the most recent announcement. The holder therefore always responds, even if
        the other host is the previous holder and is about to remove the VIP.
        """
        if self._holding_group(vip) is not None:
            self._latest_macs[vip] = mac
            self._defend(vip)
            self._report(vip)

    def close(self) -> None:
        """Cancel all deferred actions."""
        self._defend.close()
        self._report.close()

    def _defend_now(self, vip: GroupVip) -> None:
        if self._holding_group(vip) is not None:
            self._lan.announce(vip)

    def _report_now(self, vip: GroupVip) -> None:
        group = self._holding_group(vip)
        mac = self._latest_macs.pop(vip, None)
        if group is not None and mac is not None:
            detail = describe_conflict(vip, mac)
            self._post(AddressesDisturbed(group=group, what="conflict", detail=detail))
