"""A holder that is frozen with SIGSTOP past its lease must not add or announce VIPs afterwards."""

import time

import pytest

from tests.integration.network.vips import V4, V6, VipHost
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


LEASE_S = 0.3


@pytest.fixture
def lan():
    with Segment("a", "b", "client") as segment:
        yield segment


@pytest.fixture
def owners(lan):
    """Two hosts that are configured with the same VIPs."""
    return VipHost(lan, "a", g=[V4, V6]), VipHost(lan, "b", g=[V4, V6])


def lease(host: VipHost, for_s: float = LEASE_S) -> None:
    host.until = time.monotonic() + for_s
    host.call("hold_until", int(host.until * 1e9))


def frozen_until_another_took_over(lan: Segment, a: VipHost, b: VipHost) -> None:
    """Wait until `a` is frozen and its lease has expired, then act as deadman and successor."""
    eventually(a.frozen)
    eventually(lambda: time.monotonic() > a.until)
    for vip in (V4, V6):
        lan.ip("a", f"address flush dev eth0 to {vip[0]}")
    b.add(epoch=2)
    for vip in (V4, V6):
        lan.run("client", "ping", "-c1", "-W3", vip[0])


def assert_no_vips_or_announcements(lan: Segment, a: VipHost, b: VipHost) -> None:
    assert a.call("present") == [], "the reply follows the interrupted operation"
    assert b.no_events(within_s=1.2), "b would report an address conflict"
    assert a.call("present") == []
    assert lan.neighbour("client", V4[0]) == lan.mac("b")


@pytest.mark.ci
def test_freeze_between_lease_check_and_add(lan, owners):
    a, b = owners
    a.call("freeze_before_netlink")
    lease(a)
    a.begin("add", "g", 1, "none")
    frozen_until_another_took_over(lan, a, b)
    a.thaw()
    a.result()
    failed = a.event("AddressesAdded", epoch=1, ok=False)
    assert "lease" in failed["reason"]
    assert_no_vips_or_announcements(lan, a, b)


def test_freeze_between_lease_check_and_renewal(lan, owners):
    a, b = owners
    a.add()
    a.call("freeze_before_netlink")
    lease(a, 2.0)  # The next renewal is due within 0.5 s.
    frozen_until_another_took_over(lan, a, b)
    a.thaw()
    assert_no_vips_or_announcements(lan, a, b)


def test_freeze_between_lease_check_and_restoration(lan, owners):
    a, b = owners
    a.add()
    a.call("hold_until", 0)  # Prevent a renewal from triggering the freeze.
    a.call("freeze_before_netlink")
    lease(a)
    lan.ip("a", f"address del {V4[0]}/32 dev eth0")
    frozen_until_another_took_over(lan, a, b)
    a.thaw()
    assert_no_vips_or_announcements(lan, a, b)


def test_freeze_with_announcements_pending(lan, owners):
    a, b = owners
    a.add()
    lease(a)
    a.freeze()
    frozen_until_another_took_over(lan, a, b)
    time.sleep(max(0.0, a.until + 1 - time.monotonic()))  # Two announcements become due.
    a.thaw()
    assert_no_vips_or_announcements(lan, a, b)
