"""Address conflicts, link failures and interface changes on an Ethernet segment."""

import ipaddress
import json
import os
import signal
import time

import pytest

from hamgr.adapters.net.interfaces import VipLocation, locate_vips
from hamgr.adapters.net.neighbours import neighbours
from hamgr.adapters.net.probe import probe_address
from hamgr.adapters.net.vip import GroupVip
from tests.integration.network.vips import V4, V6, VipHost
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


FULL = {V4: f"{V4[0]}/32", V6: f"{V6[0]}/128"}


@pytest.fixture
def lan():
    with Segment("a", "b", "client") as segment:
        yield segment


@pytest.fixture(params=[V4, V6], ids=["IPv4", "IPv6"])
def vip(request):
    return request.param


def add_foreign_address(lan: Segment, machine: str, vip) -> None:
    """Add the address to a machine without using hamgr."""
    lan.ip(machine, f"address add {FULL[vip]} dev eth0" + " nodad" * (vip is V6))


@pytest.mark.ci
def test_probe_detects_conflict_before_adding(lan, vip):
    add_foreign_address(lan, "b", vip)
    a = VipHost(lan, "a", g=[vip])
    a.call("add", "g", 1, "before")
    failed = a.event("AddressesAdded", group="g", epoch=1, ok=False)
    assert lan.mac("b") in failed["reason"] and vip[0] in failed["reason"]
    assert not lan.has("a", vip[0]) and a.no_events(within_s=0.3)


def test_vip_is_added_after_unanswered_probe(lan, vip):
    a = VipHost(lan, "a", g=[vip])
    begin = time.monotonic()
    a.call("add", "g", 1, "before")
    assert not lan.has("a", vip[0]), "the probe runs first"
    claimed = a.event("AddressesAdded", group="g", epoch=1, ok=True)
    assert claimed["at"] - begin >= 0.24 and lan.has("a", vip[0])


def test_removal_cancels_a_running_probe(lan):
    a = VipHost(lan, "a", g=[V4])
    a.call("add", "g", 1, "before")
    a.call("remove", "g", 1)
    a.event("AddressesAdded", epoch=1, ok=False)
    a.event("AddressesRemoved", epoch=1, ok=True)
    assert a.no_events(within_s=0.5) and not lan.has("a", V4[0])


def test_concurrent_probe_reports_conflict_and_keeps_the_vip(lan, vip):
    add_foreign_address(lan, "b", vip)
    a = VipHost(lan, "a", g=[vip])
    a.call("add", "g", 1, "concurrent")
    a.event("AddressesAdded", ok=True)
    conflict = a.event("AddressesDisturbed", group="g", what="conflict")
    assert lan.mac("b") in conflict["detail"] and lan.has("a", vip[0])


def test_conflict_is_detected_later_without_initial_probe(lan, vip):
    add_foreign_address(lan, "b", vip)
    a = VipHost(lan, "a", g=[vip])
    a.add(probe="none")
    conflict = a.event("AddressesDisturbed", group="g", what="conflict")
    assert lan.mac("b") in conflict["detail"]


def quiet_holder(lan: Segment) -> VipHost:
    """Return a holder that is in the client's cache and has sent its initial announcements."""
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    for address in (V4[0], V6[0]):
        lan.run("client", "ping", "-c1", "-W3", address)
    assert a.no_events(within_s=5.5)
    return a


def poison_cache(lan: Segment, *addresses: str) -> None:
    """Put a wrong MAC address for the addresses into the client's neighbour cache."""
    for address in addresses or (V4[0], V6[0]):
        lan.ip("client", f"neigh replace {address} lladdr 02:00:00:00:00:99 dev eth0 nud reachable")


def wait_for_cache_repair(lan: Segment) -> None:
    """Wait until the client's neighbour cache has the holder's MAC address again."""
    eventually(
        lambda: {lan.neighbour("client", entry[0]) for entry in (V4, V6)} == {lan.mac("a")},
        within_s=40,
    )


def test_holder_defends_vips_against_conflicting_announcements(lan):
    a = quiet_holder(lan)
    b = VipHost(lan, "b", g=[V4, V6])
    b.add()
    assert [a.event("AddressesDisturbed")["what"] for _ in range(2)] == ["conflict", "conflict"]
    os.kill(b.process.pid, signal.SIGKILL)
    wait_for_cache_repair(lan)


def test_vips_are_announced_after_stall_and_link_recovery(lan):
    a = quiet_holder(lan)
    poison_cache(lan)
    a.call("announce_again")
    wait_for_cache_repair(lan)
    assert a.no_events(within_s=5.5)
    lan.unplug("a")
    a.event("ConditionChanged", ok=False)
    poison_cache(lan)
    lan.plug("a")
    wait_for_cache_repair(lan)


def test_two_holders_do_not_cause_an_announcement_storm(lan):
    a, b = VipHost(lan, "a", g=[V4, V6]), VipHost(lan, "b", g=[V4, V6])
    before = received(lan)
    a.add()
    b.add()
    time.sleep(3)  # Count the frames that both hosts send during this time.
    assert received(lan) - before < 200
    assert {a.event("AddressesDisturbed")["what"] for _ in range(2)} == {"conflict"}


def received(lan: Segment) -> int:
    [link] = json.loads(lan.ip("client", "-json -statistics link show dev eth0"))
    return link["stats64"]["rx"]["packets"]


def second_interface(lan: Segment) -> None:
    """Connect a second interface, eth1, of machine a to the segment."""
    lan.ip("switch", "link add port-second type veth peer name eth1 netns " + lan.namespace("a"))
    lan.ip("switch", "link set port-second master br0 up")
    lan.ip("a", "link set eth1 up")


def test_reply_from_own_second_interface_is_not_a_conflict(lan):
    second_interface(lan)
    a = VipHost(lan, "a", g=[V4])
    a.call("add", "g", 1, "concurrent")
    a.event("AddressesAdded", ok=True)
    assert a.no_events(within_s=1.5)


def test_link_failure_is_reported_immediately_and_recovery_after_a_delay(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    lan.unplug("a")
    a.event("ConditionChanged", group="g", ok=False, reason="eth0 has no carrier")
    lan.plug("a")
    plugged = time.monotonic()
    back = a.event("ConditionChanged", group="g", ok=True)
    assert back["at"] - plugged > 0.9 and "no carrier" in back["reason"]
    lan.ip("a", "link set eth0 down")
    a.event("ConditionChanged", group="g", ok=False, reason="eth0 is down")


def test_a_flapping_link_is_reported_once(lan):
    a = VipHost(lan, "a", g=[V4])
    lan.unplug("a")
    a.event("ConditionChanged", ok=False)
    lan.run(
        "switch",
        "sh",
        "-c",
        "for i in 1 2 3 4; do ip link set port-a up; sleep 0.1; "
        "ip link set port-a down; sleep 0.1; done",
    )
    assert a.no_events(within_s=0)
    lan.plug("a")
    a.event("ConditionChanged", ok=True)
    assert a.no_events(within_s=0.2)


def test_missing_interface_is_reported_with_a_remedy(lan):
    a = VipHost(lan, "a", g=[("192.0.2.100", 24, None)])
    reported = a.event("ConditionChanged", group="g", ok=False)
    assert "192.0.2.0/24" in reported["reason"] and "name the interface" in reported["reason"]
    a.call("add", "g", 1, "none")
    assert "192.0.2.0/24" in a.event("AddressesAdded", ok=False)["reason"]
    lan.ip("a", "address add 192.0.2.1/24 dev eth0")
    a.event("ConditionChanged", group="g", ok=True)
    a.add(epoch=2)
    assert lan.has("a", "192.0.2.100")


def test_only_lasting_loss_of_the_node_address_is_reported(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    own = f"{lan.address('a')}/24 dev eth0"
    lan.ip("a", f"address del {own}")
    lan.ip("a", f"address add {own}")
    assert a.no_events(within_s=1.5)
    lan.ip("a", f"address del {own}")
    a.event("ConditionChanged", ok=False)


def replace_interface(lan: Segment, a: VipHost) -> None:
    """Replace eth0 with a new interface that has another index and MAC address."""
    lan.ip("switch", "link del port-a")
    gone = a.event("ConditionChanged", ok=False)
    assert "eth0 was removed" in gone["reason"] or "down" in gone["reason"]
    lan.ip("switch", "link add port-a type veth peer name eth0 netns " + lan.namespace("a"))
    lan.ip("switch", "link set port-a master br0 up")
    lan.ip("a", "link set eth0 up")
    lan.ip("a", "address add 10.0.0.1/24 dev eth0")


def test_an_interface_that_is_replaced_gets_the_address_again(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    before = a.call("removal_messages")
    replace_interface(lan, a)
    eventually(lambda: lan.has("a", V4[0]))
    lan.run("client", "ping", "-c1", "-W3", V4[0])
    after = a.call("removal_messages")
    assert before != after and len(after["g"]) == 1


@pytest.mark.parametrize("to", ["eth0", "eth1"])
def test_failure_to_open_packet_sockets_is_retried_without_stale_frames(lan, to, capfd):
    """No frame may carry the MAC address of the interface that was replaced."""
    if to == "eth1":
        second_interface(lan)
        lan.ip("a", "address add 10.0.0.11/24 dev eth1")
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.run("client", "ping", "-c1", "-W3", V4[0])
    a.call("allow_packet_sockets", False)
    if to == "eth1":
        lan.ip("switch", "link del port-a")
    else:
        replace_interface(lan, a)
    eventually(lambda: lan.has("a", V4[0]) and a.call("allow_packet_sockets", False) > 5)
    assert a.call("announce_again") is None
    poison_cache(lan, V4[0])
    a.call("allow_packet_sockets", True)
    eventually(lambda: lan.neighbour("client", V4[0]) == lan.mac("a", to), within_s=40)
    lan.run("client", "ping", "-c1", "-W3", V4[0])
    errors = [line for line in capfd.readouterr().err.splitlines() if "cannot rescan" in line]
    assert 1 <= len(errors) <= 2, "each distinct error is logged once"


@pytest.mark.ci
def test_frames_use_the_new_mac_after_a_change(lan, vip):
    a = VipHost(lan, "a", g=[vip])
    a.add()
    lan.run("client", "ping", "-c1", "-W3", vip[0])
    lan.ip("a", "link set eth0 address 02:00:00:00:00:77")
    eventually(lambda: lan.neighbour("client", vip[0]) == "02:00:00:00:00:77")


@pytest.mark.ci
def test_probe_finds_every_host_with_the_address(lan, vip):
    assert lan.call("client", all_owners, vip[0]) == []
    add_foreign_address(lan, "b", vip)
    assert lan.call("client", all_owners, vip[0]) == [lan.mac("b")]
    add_foreign_address(lan, "a", vip)
    assert lan.call("client", all_owners, vip[0]) == sorted([lan.mac("a"), lan.mac("b")])
    assert lan.call("client", locate_vips, [GroupVip(*vip)]) == [VipLocation("eth0", False)]
    assert lan.call("b", locate_vips, [GroupVip(*vip)]) == [VipLocation("eth0", True)]


def test_locate_vips_returns_interface_and_lifetime(lan):
    lan.ip("a", "address add 10.0.0.100/32 dev eth0 valid_lft 7777 preferred_lft 7777")
    vips = [GroupVip("10.0.0.100", 24), GroupVip("2001:db8::100", 64), GroupVip("192.0.2.9", 24)]
    there, absent, elsewhere = lan.call("a", locate_vips, vips)
    assert there.present and there.interface == "eth0" and 7000 < there.lifetime_s <= 7777
    assert absent == VipLocation("eth0", False)
    assert elsewhere == VipLocation("", False)


def test_neighbour_table_maps_addresses_to_macs(lan, vip):
    version = 6 if ":" in vip[0] else 4
    packed = ipaddress.ip_address(lan.address("b", version)).packed
    assert packed not in lan.call("a", neighbours)
    lan.run("a", "ping", "-c1", "-W3", lan.address("b", version))
    assert lan.call("a", neighbours)[packed] == lan.mac("b")


def all_owners(address):
    return sorted(probe_address(address, "eth0"))


def test_probe_does_not_change_neighbour_caches(lan):
    add_foreign_address(lan, "b", V4)
    before = lan.ip("b", "neigh show dev eth0")
    lan.call("client", all_owners, V4[0])
    assert lan.ip("b", "neigh show dev eth0") == before


@pytest.mark.parametrize(
    "listening, address",
    [
        ("0.0.0.0", V4),
        ("::", V4),
        (V4[0], V4),
        ("::", V6),
    ],
    ids=["IPv4", "IPv4 on a socket for both", "bound to the VIP", "IPv6"],
)
def test_connections_are_reset_when_the_address_leaves(lan, listening, address):
    a = VipHost(lan, "a", g=[address])
    a.add()
    server = lan.start("a", "python3", "-uc", SERVER, listening, stdout=-1, text=True)
    assert server.stdout.readline() == "listening\n"
    others = lan.start("client", "python3", "-uc", CLIENT, lan.address("a"), stdout=-1, text=True)
    client = lan.start("client", "python3", "-uc", CLIENT, address[0], stdout=-1, text=True)
    if listening != V4[0]:
        assert others.stdout.readline() == "connected\n"
    assert client.stdout.readline() == "connected\n"
    a.remove()
    assert "reset" in client.stdout.readline(), "the waiting client receives a reset"
    assert "abort" in server.stdout.readline(), "the server's socket is destroyed"
    assert server.poll() is None and (listening == V4[0] or others.poll() is None)


SERVER = """
import socket, sys, threading
where = sys.argv[1]
family = socket.AF_INET6 if ":" in where else socket.AF_INET
listener = socket.create_server((where, 5000), family=family, dualstack_ipv6=where == "::")
print("listening")
def serve(connection):
    try:
        connection.recv(1)
    except OSError as error:
        print(error)
while True:
    threading.Thread(target=serve, args=listener.accept()[:1]).start()
"""
CLIENT = """
import socket, sys
connection = socket.create_connection((sys.argv[1], 5000))
print("connected")
try:
    connection.recv(1)
except OSError as error:
    print(error)
"""


def test_two_hundred_addresses_are_one_batch(lan):
    many = [(f"10.0.0.{number}", 24, None) for number in range(50, 250)]
    a = VipHost(lan, "a", g=many)
    a.add()
    assert a.no_events(within_s=2.5)
    for address in ("10.0.0.50", "10.0.0.249"):
        assert lan.has("a", address)
    a.remove()
    assert "10.0.0.50/" not in lan.ip("a", "address show")


def test_refused_vip_rolls_back_the_whole_group(lan):
    lan.run("a", "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6")
    a = VipHost(lan, "a", g=[V4, (V6[0], 64, "eth0")])
    a.call("add", "g", 1, "none")
    failed = a.wait_for("AddressesAdded", ok=False)
    assert V6[0] in failed["reason"] and not lan.has("a", V4[0])
