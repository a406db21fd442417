"""Adding, renewing and removing VIPs in network namespaces, observed by a client."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.integration.network.vips import V4, V6, VipHost
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


LIFETIME_S = 2 + 1.25
"""The VIP lifetime plus the kernel's maximum delay in removing an expired address."""


@pytest.fixture
def lan():
    with Segment("a", "b", "client") as segment:
        yield segment


@pytest.fixture(params=[V4, V6], ids=["IPv4", "IPv6"])
def vip(request):
    return request.param


def ping(lan: Segment, address: str) -> None:
    lan.run("client", "ping", "-c1", "-W3", address)


@pytest.mark.ci
def test_client_neighbour_entry_follows_the_vip(lan, vip):
    a, b = VipHost(lan, "a", g=[vip]), VipHost(lan, "b", g=[vip])
    a.add()
    ping(lan, vip[0])
    assert lan.neighbour("client", vip[0]) == lan.mac("a")
    a.remove()
    assert not lan.has("a", vip[0])
    b.add(epoch=2)
    eventually(lambda: lan.neighbour("client", vip[0]) == lan.mac("b"))
    ping(lan, vip[0])


def test_client_follows_new_holder_while_old_holder_still_has_the_vip(lan, vip):
    a, b = VipHost(lan, "a", g=[vip]), VipHost(lan, "b", g=[vip])
    a.add()
    ping(lan, vip[0])
    os.kill(a.process.pid, signal.SIGSTOP)
    b.add(epoch=2)
    eventually(lambda: lan.neighbour("client", vip[0]) == lan.mac("b"))


@pytest.mark.parametrize("end", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "killed"])
def test_vip_expires_without_renewal(lan, end):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    assert a.no_events(within_s=2.5), "renewal keeps the address beyond one lifetime"
    assert lan.has("a", V4[0]) and lan.has("a", V6[0])
    os.kill(a.process.pid, end)
    ended = time.monotonic()
    eventually(
        lambda: not lan.has("a", V4[0]) and not lan.has("a", V6[0]), within_s=LIFETIME_S + 0.5
    )
    assert time.monotonic() - ended < LIFETIME_S + 0.1, "allows 0.1 s for polling"


def test_process_resumed_after_lease_expiry_restores_nothing(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("hold_until", time.monotonic_ns() + 300_000_000)
    os.kill(a.process.pid, signal.SIGSTOP)
    lan.ip("a", f"address del {V4[0]}/32 dev eth0")
    eventually(lambda: not lan.has("a", V6[0]))
    os.kill(a.process.pid, signal.SIGCONT)
    assert a.no_events(within_s=1.2), "the overdue renewal and restoration must be skipped"
    assert not lan.has("a", V4[0]) and not lan.has("a", V6[0])
    a.call("add", "g", 2, "none")
    failed = a.event("AddressesAdded", ok=False)
    assert "lease" in failed["reason"] and not lan.has("a", V4[0])


def test_renewal_ends_with_the_lease(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    a.call("hold_until", time.monotonic_ns())
    eventually(lambda: not lan.has("a", V4[0]), within_s=LIFETIME_S + 0.5)
    assert a.no_events(within_s=0)


def test_vip_removed_by_another_program_is_restored(lan, vip):
    a = VipHost(lan, "a", g=[vip])
    a.add()
    full = 128 if ":" in vip[0] else 32
    for _ in range(3):
        lan.ip("a", f"address del {vip[0]}/{full} dev eth0")
        a.event("AddressesDisturbed", group="g", what="removed", detail=vip[0])
        assert lan.has("a", vip[0])
    lan.ip("a", "address flush dev eth0")
    a.event("AddressesDisturbed", what="removed")
    assert lan.has("a", vip[0])


SERVER = """import socket, time
server = socket.create_server(('::', 5000), family=socket.AF_INET6, dualstack_ipv6=True)
print('listens', flush=True)
accepted = [server.accept() for _ in range(3)]
print('connected', flush=True)
time.sleep(60)
"""
CLIENT = """import socket
try:
    socket.create_connection(('%s', 5000)).recv(1)
except ConnectionResetError:
    raise SystemExit(7)
"""


@pytest.mark.ci
def test_removal_resets_only_connections_to_the_vips(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    server = lan.start("a", "python3", "-c", SERVER, stdout=subprocess.PIPE)
    assert server.stdout.readline() == b"listens\n"
    served = [
        lan.start("client", "python3", "-c", CLIENT % address)
        for address in (V4[0], V6[0], lan.address("a"))
    ]
    assert server.stdout.readline() == b"connected\n"
    a.remove()
    assert [client.wait(10) for client in served[:2]] == [7, 7]
    assert served[2].poll() is None
    server.kill()


@pytest.mark.ci
def test_vips_are_removed_although_their_connections_are_kept(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("remove", "g", 1, True)
    a.event("AddressesRemoved", ok=True)
    assert not lan.has("a", V4[0]) and not lan.has("a", V6[0])


def test_own_removal_is_not_reported_as_external(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("remove_and_add", "g")
    a.event("AddressesRemoved", ok=True)
    a.event("AddressesAdded", epoch=2, ok=True)
    assert a.no_events(within_s=0.3), "the removal notification arrives after the second add"


def test_ipv6_vip_is_usable_immediately_with_dad_enabled(lan):
    lan.run("a", "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/accept_dad")
    a = VipHost(lan, "a", g=[V6])
    a.add()
    assert "tentative" not in lan.ip("a", f"address show to {V6[0]}")
    ping(lan, V6[0])


def test_removal_keeps_node_address_and_other_vips(lan):
    second, third = ("10.0.0.101", 24, None), ("10.0.0.102", 24, None)
    a = VipHost(lan, "a", g=[V4, second], h=[third])
    a.add("g")
    a.add("h")
    a.remove("g")
    assert [lan.has("a", entry[0]) for entry in (V4, second, third)] == [False, False, True]
    assert lan.has("a", lan.address("a"))
    lan.ip("a", f"address del {lan.address('a')}/24 dev eth0")
    lan.ip("a", f"address add {lan.address('a')}/24 dev eth0")
    assert lan.has("a", third[0])
    # The idle group cannot start without the node address, so it reports the gap if it sees it.
    events = {(event["event"], event["group"]) for event in a.events(within_s=0.3)}
    assert events <= {("ConditionChanged", "g")}


def test_vip_adds_subnet_route_on_interface_without_address(lan):
    lan.ip("a", "address flush dev eth0")
    named = ("10.0.0.100", 24, "eth0")
    a = VipHost(lan, "a", g=[named])
    a.add()
    ping(lan, named[0])
    a.remove()
    assert not lan.has("a", named[0])


def test_vip_is_not_chosen_as_source_address(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    for version in (4, 6):
        route = lan.ip("a", f"route get {lan.address('client', version)}").split()
        assert route[route.index("src") + 1] == lan.address("a", version)


def test_clean_removes_vips_of_groups_not_kept(lan):
    kept, gone = ("10.0.0.101", 24, None), ("10.0.0.102", 24, None)
    for address in (kept, gone):
        lan.ip("a", f"address add {address[0]}/24 dev eth0")
    a = VipHost(lan, "a", {"IN_MAINTENANCE": "keep g"}, keep=[kept], g=[gone])
    assert a.call("clean", ["keep"]) is None
    assert lan.has("a", kept[0]) and not lan.has("a", gone[0])
    assert a.call("clean", []) is None
    assert not lan.has("a", kept[0])


def test_pinned_vips_survive_a_restart_and_can_be_unpinned(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("pin", "g")
    shown = lan.ip("a", "address show dev eth0")
    assert "valid_lft 2sec" not in shown and "valid_lft 1sec" not in shown
    os.kill(a.process.pid, signal.SIGKILL)
    a.process.wait()
    restarted = VipHost(lan, "a", {"IN_MAINTENANCE": "g"}, g=[V4, V6])
    assert restarted.call("clean", ["g"]) is None
    restarted.call("unpin", "g", 1)
    restarted.event("AddressesAdded", group="g", epoch=1, ok=True)
    assert lan.ip("a", "address show dev eth0").count("valid_lft 2sec") == 2


def unlimited(lan: Segment, vip: tuple) -> bool:
    return "valid_lft forever" in lan.ip("a", f"address show to {vip[0]}")


def test_pin_is_retried_after_a_socket_error(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("break_socket")
    assert a.call("pin", "g") is None
    eventually(lambda: unlimited(lan, V4) and unlimited(lan, V6))


def test_refused_pin_is_retried_until_unpin(lan):
    a = VipHost(lan, "a", g=[V4], h=[V6])
    for group in "gh":
        a.add(group)
    a.call("may_change_addresses", False)
    for group in "gh":
        assert a.call("pin", group) is None
        assert not unlimited(lan, V4) and not unlimited(lan, V6)
    a.call("may_change_addresses", True)
    a.call("unpin", "h", 1)
    a.wait_for("AddressesAdded", group="h", ok=True)
    eventually(lambda: unlimited(lan, V4))
    time.sleep(0.6)  # A retry for h would be due by now.
    assert not unlimited(lan, V6)


def test_unpin_fails_if_a_vip_is_missing(lan):
    a = VipHost(lan, "a", g=[V4, V6])
    a.add()
    a.call("pin", "g")
    lan.ip("a", f"address del {V4[0]}/32 dev eth0")
    assert a.no_events(within_s=0.3), "pinned VIPs are not restored"
    a.call("unpin", "g", 1)
    failed = a.event("AddressesAdded", ok=False)
    assert V4[0] in failed["reason"] and not lan.has("a", V6[0])


def test_removal_messages_work_from_another_process(lan):
    a = VipHost(lan, "a", g=[V4, V6], h=[("10.0.0.101", 24, None)])
    a.add("g")
    a.add("h")
    messages = a.call("removal_messages")
    os.kill(a.process.pid, signal.SIGSTOP)
    lan.call("a", send_netlink, messages["g"])
    assert not lan.has("a", V4[0]) and not lan.has("a", V6[0]) and lan.has("a", "10.0.0.101")


def send_netlink(messages):
    import socket

    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as opened:
        opened.send(b"".join(bytes.fromhex(message) for message in messages))
        assert [opened.recv(4096)[16:20] for _ in messages] == [bytes(4)] * len(messages)


def test_adding_a_vip_opens_no_socket_and_starts_no_process(lan):
    a = VipHost(lan, "a", {"TEMPLATES": ""}, g=[V4, V6])
    assert a.call("modules") == [], "scapy stays in its child process"
    before = descriptors_and_children(a)
    a.add()
    assert descriptors_and_children(a) == before
    a.remove()
    assert descriptors_and_children(a) == before


def descriptors_and_children(host):
    process = Path(f"/proc/{host.process.pid}")
    children = (process / "task" / process.name / "children").read_text()
    return sorted(os.readlink(entry) for entry in (process / "fd").iterdir()), children
