"""The address adapter and the deadman never damage what is not hamgr's, whatever others change."""

import select
import signal
import socket
import time
from collections.abc import Callable, Iterator

import pytest
from scapy.layers.inet6 import ICMPv6MLReport2
from scapy.layers.l2 import Ether

from hamgr import deadman
from hamgr.adapters.hardware import PRODUCT_UUID, read_hardware_id
from tests.integration.network.vips import V4, V6, VipHost
from tests.lab import netns
from tests.support.limitations import expect, known_limitation
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


NAMED, NAMED6 = (V4[0], 24, "eth0"), (V6[0], 64, "eth0")
MAC = "02:00:5e:00:01:33"


@pytest.fixture
def lan() -> Iterator[Segment]:
    with Segment("a", "b", "client") as segment:
        yield segment


def ping(lan: Segment, address: str, source: str = "client") -> None:
    lan.run(source, "ping", "-c1", "-w20", address)


def act_as_deadman(messages: list[str]) -> None:
    group, kernel = (
        deadman.GuardedGroup(0, b"g", bytes.fromhex("".join(messages))),
        deadman.AddressSocket(),
    )
    assert not kernel.withdraw(group.deletions, group.places)
    kernel.send(group.others)


def by_agent(lan: Segment, host: VipHost) -> None:
    host.remove()


def by_deadman(lan: Segment, host: VipHost) -> None:
    messages = host.call("removal_messages")["g"]
    host.freeze()
    lan.call("a", act_as_deadman, messages)


def by_expiry(lan: Segment, host: VipHost) -> None:
    host.process.send_signal(signal.SIGKILL)


def by_cleanup(lan: Segment, host: VipHost) -> None:
    host.call("pin", "g")
    host.process.kill()
    host.process.wait()
    assert VipHost(lan, "a", {"IN_MAINTENANCE": "g"}, **host.groups).call("clean", []) is None


def by_configuration(lan: Segment, host: VipHost) -> None:
    assert host.call("configure", {}, 2) is None


Removal = Callable[[Segment, VipHost], None]
every_removal = pytest.mark.parametrize(
    "remove", [by_agent, by_deadman, by_expiry, by_cleanup, by_configuration]
)


@every_removal
def test_removal_keeps_a_node_address_that_arrived_after_the_vip(lan, remove: Removal):
    lan.ip("a", "address flush dev eth0 scope global")
    a = VipHost(lan, "a", g=[NAMED, NAMED6])
    a.add()
    ping(lan, V4[0])
    ping(lan, V6[0])
    lan.ip("a", "address add 10.0.0.1/24 dev eth0")
    lan.ip("a", "address add 2001:db8::1/64 dev eth0 nodad")
    lan.ip("a", "route add default via 10.0.0.3")
    assert "src 10.0.0.1 " in lan.ip("a", "route get 10.0.0.3")
    remove(lan, a)
    eventually(lambda: not lan.has("a", V4[0]) and not lan.has("a", V6[0]))
    ping(lan, "10.0.0.1")
    ping(lan, "2001:db8::1")
    assert "via 10.0.0.3" in lan.ip("a", "route show default")


@every_removal
def test_routes_that_were_given_the_vip_as_source_stay_usable(lan, remove: Removal):
    lan.ip("client", "address add 10.5.0.1/32 dev lo")
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.ip("a", f"route replace 10.0.0.0/24 dev eth0 src {V4[0]}")
    lan.ip("a", f"route replace default via 10.0.0.3 src {V4[0]}")
    eventually(lambda: lan.ip("a", "route show table all").count("table default") == 2)
    remove(lan, a)
    eventually(lambda: not lan.has("a", V4[0]))
    ping(lan, "10.0.0.2", source="a")
    ping(lan, "10.5.0.1", source="a")
    if remove not in (by_deadman, by_expiry):
        eventually(lambda: "table default" not in lan.ip("a", "route show table all"))
        assert "via 10.0.0.3" in lan.ip("a", "route show default")


def test_route_with_the_vip_as_source_is_not_restored_after_its_deletion(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.ip("a", f"route add 10.5.0.0/16 via 10.0.0.3 src {V4[0]}")
    eventually(lambda: "table default" in lan.ip("a", "route show table all"))
    lan.ip("a", "route del 10.5.0.0/16")
    eventually(lambda: "10.5.0.0" not in lan.ip("a", "route show table all"))


@pytest.mark.affected
def test_two_groups_are_independent_in_a_subnet_without_node_address(lan):
    lan.ip("a", "address flush dev eth0 scope global")
    other = [("10.0.0.101", 24, "eth0"), ("2001:db8::101", 64, "eth0")]
    a = VipHost(lan, "a", g=[NAMED, NAMED6], h=other)
    a.add("g")
    a.add("h")
    lan.ip("a", "route add default via 10.0.0.3")
    a.call("pin", "h")
    a.remove("g")
    for address, _, _ in other:
        ping(lan, address)
    assert "via 10.0.0.3" in lan.ip("a", "route show default")


@pytest.mark.parametrize("remove", [by_agent, by_deadman])
def test_removing_a_foreign_primary_copy_keeps_the_secondary_addresses(lan, remove: Removal):
    lan.ip("a", "address flush dev eth0 scope global")
    a = VipHost(lan, "a", {"IN_MAINTENANCE": "g"}, g=[NAMED])
    lan.ip("a", f"address add {V4[0]}/24 dev eth0")
    lan.ip("a", "address add 10.0.0.1/24 dev eth0")
    remove(lan, a)
    assert not lan.has("a", V4[0])
    ping(lan, "10.0.0.1")


@pytest.mark.parametrize("vip", [V4, V6], ids=["IPv4", "IPv6"])
def test_vip_that_appears_on_another_node_is_removed_and_clients_are_corrected(lan, vip, capfd):
    a, b = VipHost(lan, "a", g=[vip]), VipHost(lan, "b", g=[vip])
    a.add()
    assert a.no_events(within_s=5.5), "the initial announcements have ended"
    lan.ip("client", f"neigh replace {vip[0]} lladdr {lan.mac('b')} dev eth0 nud reachable")
    lan.ip("b", f"address add {vip[0]}/{vip[1]} dev eth0" + " nodad" * (vip is V6))
    eventually(lambda: not lan.has("b", vip[0]))
    eventually(lambda: lan.neighbour("client", vip[0]) == lan.mac("a"), within_s=30)
    ping(lan, lan.address("b", 6 if vip is V6 else 4))
    assert b.call("present") == [] and vip[0] in capfd.readouterr().err


@pytest.mark.parametrize("remove", [by_agent, by_deadman, by_cleanup])
def test_equal_addresses_on_other_interfaces_are_left_alone(lan, remove: Removal):
    lan.ip("a", "link add other0 up type bridge")
    lan.ip("a", "address add fe80::1/64 dev other0 nodad")
    lan.ip("a", f"address add {V4[0]}/32 dev lo")
    a = VipHost(lan, "a", g=[V4, ("fe80::1", 64, "eth0")])
    assert a.call("clean", []) is None and a.call("present") == []
    a.add()
    remove(lan, a)
    on_eth0 = lan.ip("a", "address show dev eth0")
    assert V4[0] not in on_eth0 and "fe80::1/" not in on_eth0
    assert lan.has("a", V4[0]) and lan.has("a", "fe80::1")


def test_link_local_vip_is_independent_on_each_interface(lan):
    lan.ip("a", "link add eth1 up type veth peer name far")
    lan.ip("a", "link set far up")
    a = VipHost(lan, "a", g=[("fe80::1", 64, "eth0")], h=[("fe80::1", 64, "eth1")])
    a.add("g")
    a.add("h")
    a.remove("h")
    ping(lan, "fe80::1%eth0")
    assert "fe80::1/" not in lan.ip("a", "address show dev eth1")


def test_unrelated_interfaces_do_not_affect_a_vip(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.ip("a", "link add other0 type bridge")
    lan.ip("a", "address add 10.0.0.99/28 dev other0")
    lan.ip("a", "address add 10.0.0.98/28 dev lo noprefixroute")
    assert a.no_events(within_s=1.5) and V4[0] in lan.ip("a", "address show dev eth0")
    lan.ip("a", "link del other0")
    assert a.no_events(within_s=0.3)


def test_vip_stays_reachable_when_the_subnet_route_is_deleted(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.ip("a", "route flush dev eth0")
    ping(lan, V4[0])


@pytest.mark.parametrize("is_held", [False, True], ids=["successor", "holder"])
def test_any_refusal_by_the_kernel_is_a_condition_until_it_ends(lan, is_held):
    a = VipHost(lan, "a", g=[V4, NAMED6])
    if is_held:
        a.add()
    a.call("may_change_addresses", False)
    assert "not permitted" in a.wait_for("ConditionChanged", ok=False)["reason"]
    a.call("may_change_addresses", True)
    a.wait_for("ConditionChanged", ok=True)
    lan.ip("a", "link set eth0 mtu 1200")
    a.wait_for("ConditionChanged", ok=False)
    lan.ip("a", "link set eth0 mtu 1500")
    a.wait_for("ConditionChanged", ok=True)
    eventually(lambda: lan.has("a", V6[0]) == is_held)


def test_unreachable_gateway_is_a_condition_on_every_node(lan):
    route = {"destination": "10.9.0.0/16", "gateway": "10.7.7.7", "interface": "eth0"}
    a = VipHost(lan, "a", g={"vips": [f"{V4[0]}/24"], "routes": [route]})
    assert "10.7.7.7" in a.wait_for("ConditionChanged", ok=False)["reason"]
    a.add()
    ping(lan, V4[0])
    lan.ip("a", "route add 10.7.7.7/32 dev eth0")
    a.wait_for("ConditionChanged", ok=True)
    assert "via 10.7.7.7" in lan.ip("a", "route show 10.9.0.0/16")


def test_gateway_may_be_reached_through_another_route_of_the_group(lan):
    routes = [
        {"destination": "10.9.0.0/16", "gateway": "10.7.7.7", "interface": "eth0"},
        {"destination": "10.7.7.7/32", "interface": "eth0"},
    ]
    VipHost(lan, "a", g={"vips": [f"{V4[0]}/24"], "routes": routes}).add()
    assert "via 10.7.7.7" in lan.ip("a", "route show 10.9.0.0/16")


def test_rejected_route_keeps_the_vip_and_makes_the_node_ineligible_for_a_while(lan):
    route = {"destination": "10.9.0.0/16", "gateway": "10.0.0.255"}  # the broadcast address
    a = VipHost(lan, "a", g={"vips": [f"{V4[0]}/24"], "routes": [route]})
    a.add()
    assert "10.9.0.0/16" in a.wait_for("ConditionChanged", ok=False)["reason"]
    ping(lan, V4[0])
    a.remove()
    a.wait_for("ConditionChanged", ok=True)


def test_vip_that_is_the_nodes_own_address_is_never_removed(lan):
    own = ("10.0.0.1", 24, "eth0")
    lan.ip("a", "route add default via 10.0.0.3")
    assert "already on eth0" in VipHost(lan, "a", g=[V4]).call("configure", {"g": [V4, own]}, 2)
    restarted = VipHost(lan, "a", g=[own])
    assert restarted.call("clean", []) is None
    assert own[0] in restarted.wait_for("ConditionChanged", ok=False)["reason"]
    assert restarted.call("removal_messages") == {"g": []}
    assert "via 10.0.0.3" in lan.ip("a", "route show default")
    lan.ip("a", "address del 10.0.0.1/24 dev eth0")
    restarted.wait_for("ConditionChanged", ok=True)


@pytest.mark.parametrize("prefix", [24, 32])
def test_new_vip_that_is_a_secondary_address_of_the_node_is_refused(lan, prefix: int):
    lan.ip("a", f"address add 10.0.0.77/{prefix} dev eth0")
    a = VipHost(lan, "a", g=[V4])
    assert "10.0.0.77" in a.call("configure", {"g": [V4, ("10.0.0.77", 24, None)]}, 2)
    assert lan.has("a", "10.0.0.77")


def test_connections_that_a_copy_on_lo_serves_are_not_reset(lan):
    lan.ip("a", f"address add {V4[0]}/32 dev lo")
    a = VipHost(lan, "a", g=[V4])
    a.add()

    def talk_across_the_removal() -> bytes:
        server = socket.create_server((V4[0], 8080))
        client, accepted = socket.create_connection((V4[0], 8080)), server.accept()[0]
        a.begin("remove", "g", 1)
        eventually(lambda: V4[0] not in lan.ip("a", "address show dev eth0"))
        client.sendall(b"x")
        return accepted.recv(1)

    assert lan.call("a", talk_across_the_removal) == b"x"


ROUTED = {
    "vips": [{"address": f"{vip}/{prefix}", "interface": "eth0"} for vip, prefix, _ in (V4, V6)],
    "routes": [
        {"destination": "0.0.0.0/0", "gateway": "10.0.0.3", "source": V4[0]},
        {"destination": "::/0", "gateway": "2001:db8::3", "source": V6[0]},
        {"destination": "10.9.0.0/16", "interface": "eth0", "table": 1000, "metric": 7},
    ],
    "rules": [
        {"priority": 900, "source": V4[0], "table": 1000},
        {"priority": 900, "destination": "2001:db8:7::/48", "table": 1000, "fwmark": 5},
    ],
}


def routing(lan: Segment) -> list[str]:
    commands = ("route show table all type unicast", "-4 rule show", "-6 rule show")
    return sorted(line for command in commands for line in lan.ip("a", command).splitlines())


@pytest.mark.parametrize("remove", [by_agent, by_deadman, by_cleanup, by_configuration])
def test_routes_and_rules_come_and_go_with_the_vips(lan, remove: Removal):
    lan.ip("a", "route add default via 10.0.0.2")
    lan.ip("a", "route add default via 2001:db8::2")
    lan.ip("a", "rule add priority 900 from 10.0.0.100 table 5")
    before = routing(lan)
    a = VipHost(lan, "a", g=ROUTED)
    a.add()
    held = routing(lan)
    assert set(before) < set(held) and len(held) == len(before) + 5
    assert f"via 10.0.0.3 dev eth0 src {V4[0]}" in lan.ip("a", "route get 10.5.0.1")
    assert V6[0] in lan.ip("a", "route get 2001:db8:5::1")
    remove(lan, a)
    assert routing(lan) == before


@pytest.mark.affected
def test_routes_and_rules_are_restored(lan):
    lan.ip("a", "address flush dev eth0 scope global")
    a = VipHost(lan, "a", g=ROUTED)
    a.add()
    held = routing(lan)
    for command in (
        "rule del priority 900",
        "route flush table 1000",
        "address flush eth0 scope 0",
    ):
        lan.ip("a", command)
        eventually(lambda: routing(lan) == held)


VIRTUAL = {"vips": [f"{V4[0]}/24", f"{V6[0]}/64"], "virtual_mac": MAC}


@pytest.mark.parametrize("remove", [by_agent, by_deadman, by_expiry, by_cleanup])
def test_virtual_mac_moves_without_help_from_the_clients(lan, remove: Removal):
    lan.run("a", "sysctl", "-w", "net.ipv4.conf.all.rp_filter=1")
    # The kernel reports the expiry of an IPv6 VIP from the virtual MAC address. MLDv2 does so
    # from a timer, which would race with the takeover below. MLDv1 does so during the removal.
    lan.run("a", "sysctl", "-w", "net.ipv6.conf.default.force_mld_version=1")
    a, b = VipHost(lan, "a", g=VIRTUAL), VipHost(lan, "b", g=VIRTUAL)
    a.add(probe="before")
    for vip in (V4, V6):
        ping(lan, vip[0])
        assert lan.neighbour("client", vip[0]) == MAC
    ping(lan, lan.address("a"))
    assert lan.neighbour("client", lan.address("a")) == lan.mac("a")
    lan.ip("a", "neigh flush all")  # The parent must not ask from the VIP.
    ping(lan, V4[0])
    assert lan.neighbour("client", V4[0]) == MAC
    for vip in (V4, V6):
        lan.ip("client", f"neigh replace {vip[0]} lladdr {MAC} dev eth0 nud permanent")
    remove(lan, a)
    eventually(lambda: not lan.has("a", V4[0]) and not lan.has("a", V6[0]))
    assert (MAC in lan.ip("a", "link show up")) == (remove is by_expiry)
    b.add(epoch=2)
    for vip in (V4, V6):
        ping(lan, vip[0])
    ping(lan, lan.address("a"))
    assert f"{MAC} dev port-b" in lan.run("switch", "bridge", "fdb", "show")


@pytest.mark.affected
@known_limitation("L52")
def test_node_sends_no_report_from_the_virtual_mac_after_its_vip_has_expired(lan):
    """Whether such a report diverts traffic depends on a random timer, but it is always sent."""
    all_protocols, change_to_include = 3, 3  # ETH_P_ALL; RFC 3810, section 5.2.12
    a = VipHost(lan, "a", g=VIRTUAL)
    a.add()
    ping(lan, V6[0])
    with netns.open_socket(lan.namespace("switch"), socket.AF_PACKET, socket.SOCK_RAW) as port:
        port.bind(("port-a", all_protocols))
        by_expiry(lan, a)
        eventually(lambda: not lan.has("a", V6[0]))
        deadline = time.monotonic() + 10
        while select.select([port], [], [], max(0, deadline - time.monotonic()))[0]:
            frame = Ether(port.recv(2048))
            if frame.src == MAC and ICMPv6MLReport2 in frame:
                kinds = {record.rtype for record in frame[ICMPv6MLReport2].records}
                expect(change_to_include not in kinds, "the virtual MAC address stays silent")


def test_probe_finds_another_node_with_the_same_virtual_mac(lan):
    a, b = VipHost(lan, "a", g=VIRTUAL), VipHost(lan, "b", g=VIRTUAL)
    a.add()
    b.call("add", "g", 2, "before")
    assert MAC in b.wait_for("AddressesAdded", ok=False)["reason"]


def test_macvlan_is_deleted_with_its_group(lan):
    a = VipHost(lan, "a", g=VIRTUAL)
    assert MAC in lan.ip("a", "link show")
    by_configuration(lan, a)
    assert MAC not in lan.ip("a", "link show")


def test_change_of_notation_does_not_touch_the_vip(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    monitor = lan.start("a", "ip", "monitor", "address", stdout=-1, text=True)
    assert V4[0] in monitor.stdout.readline()
    for vip in ((V4[0], 32, None), NAMED):
        assert a.call("configure", {"g": [vip]}, 2) is None
    monitor.terminate()
    assert "Deleted" not in monitor.stdout.read() and lan.has("a", V4[0])


def test_parent_of_a_vip_interface_is_published_as_this_node(lan):
    lan.ip("a", "link add link eth0 name mv0 up type macvlan")
    lan.ip("a", "link add other0 up type bridge")
    a = VipHost(lan, "a", g=[(V4[0], 24, "mv0")])
    assert set(a.call("macs")) == {lan.mac("a"), lan.mac("a", "mv0")}


def announce_from_many_macs(count: int) -> None:
    address = socket.inet_aton(V4[0])
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
        sock.bind(("eth0", 0))
        for number in range(count):
            mac = b"\x02\x01" + number.to_bytes(4)
            header = b"\xff" * 6 + mac + bytes.fromhex("0806 0001 0800 06 04 0001")
            sock.send(header + mac + address + bytes(6) + address)
            time.sleep(0.002)


def test_conflict_reports_are_limited_per_vip(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    started = time.monotonic()
    lan.call("b", announce_from_many_macs, 200)
    a.event("AddressesDisturbed", what="conflict")
    a.call("present")
    assert a._events.qsize() <= (time.monotonic() - started) // 5


def many_vips(count: int) -> list[tuple[str, int, str]]:
    return [(f"10.80.{1 + at // 250}.{1 + at % 250}", 16, "eth0") for at in range(count)]


@pytest.mark.parametrize("remove", [by_agent, by_deadman, by_cleanup])
def test_a_thousand_vips_work_with_small_socket_buffers(lan, remove: Removal):
    lan.ip("client", "address add 10.80.0.3/16 dev eth0")
    vips = many_vips(1024)
    a = VipHost(lan, "a", {"SMALL_BUFFERS": "1"}, g=vips)
    assert a.call("configure", {"g": vips}, 60) is None
    a.add()
    ping(lan, vips[-1][0])
    lan.ip("b", f"address add {vips[777][0]}/32 dev eth0")
    a.call("announce_again")
    a.wait_for("AddressesDisturbed", what="conflict")
    remove(lan, a)
    assert "10.80." not in lan.ip("a", "address show")


@pytest.mark.parametrize("kind", ["uuid", "no uuid", "placeholder", "container"])
def test_hardware_id_survives_late_rings_and_an_upgrade(lan, tmp_path, kind):
    uuid = {"no uuid": "", "placeholder": "03000200-0400-0500-0006-000700080009"}.get(kind, "4c-42")
    file = tmp_path / PRODUCT_UUID
    file.parent.mkdir(parents=True)
    file.write_text(f"{uuid}\n")
    if kind == "container":
        (tmp_path / ".dockerenv").touch()

    def hardware_id():
        return lan.call("a", read_hardware_id, ["10.0.0.1", "10.0.1.1"], tmp_path)

    lan.ip("a", "link add ring2 address 02:00:00:00:01:01 up type bridge")
    lan.ip("a", "link add unrelated up type bridge")
    lan.ip("a", "address add 10.0.1.1/24 dev ring2")
    recorded = hardware_id().merged_with("")
    lan.ip("a", "address flush dev ring2")
    assert hardware_id().matches(recorded)
    lan.ip("a", "link delete ring2")
    assert hardware_id().matches(recorded)
    lan.ip("a", f"link set eth0 address {MAC}")
    assert hardware_id().matches(recorded) == (kind == "uuid")
    recorded = hardware_id().merged_with("")
    file.write_text("4c-43\n")
    assert not hardware_id().matches(recorded)
