"""Configuration changes that add or remove VIPs while other VIPs are held."""

import subprocess
import time

import pytest

from hamgr.model.types import SECOND
from tests.integration.network.vips import V4, V6, VipHost
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


MORE4, MORE6 = ("10.0.0.101", 24, None), ("2001:db8::101", 64, None)
LIFETIME_S = 2


@pytest.fixture
def lan():
    with Segment("a", "b", "client") as segment:
        yield segment


def configure(host: VipHost, lifetime_s: int = LIFETIME_S, **groups) -> str | None:
    host.begin("configure", groups, lifetime_s)
    return host.result()


def others(host: VipHost) -> list[dict]:
    """Return the queued events."""
    return [host._events.get() for _ in range(host._events.qsize())]


def test_new_vip_is_added_and_announced_without_affecting_others(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.run("client", "ping", "-c1", "-W3", V4[0])
    monitor = lan.start("a", "ip", "monitor", "address", stdout=subprocess.PIPE, text=True)
    time.sleep(0.3)
    assert configure(a, g=[V4, MORE4, MORE6]) is None
    assert lan.has("a", MORE4[0]) and lan.has("a", MORE6[0])
    lan.run("client", "ping", "-c1", "-W3", MORE4[0])
    assert lan.neighbour("client", MORE4[0]) == lan.mac("a")
    monitor.terminate()
    assert "Deleted" not in monitor.stdout.read()
    assert len(a.call("removal_messages")["g"]) == 3, "the deadman can remove all VIPs"
    time.sleep(LIFETIME_S + 1.5)
    assert all(lan.has("a", vip[0]) for vip in (V4, MORE4, MORE6)), "all are renewed"
    assert others(a) == []


def test_unconfigured_vip_is_removed_and_others_remain(lan):
    a = VipHost(lan, "a", g=[V4, MORE4, V6])
    a.add()
    assert configure(a, g=[V4, V6]) is None
    assert not lan.has("a", MORE4[0])
    assert lan.has("a", V4[0]) and lan.has("a", V6[0])
    time.sleep(LIFETIME_S)
    assert not lan.has("a", MORE4[0]), "it is neither renewed nor restored"
    assert len(a.call("removal_messages")["g"]) == 2
    assert others(a) == []


def test_new_vip_is_not_added_unless_the_group_is_held(lan):
    a = VipHost(lan, "a", g=[V4])
    assert configure(a, g=[V4, MORE4]) is None
    assert not lan.has("a", MORE4[0])
    others(a)
    a.add()
    assert lan.has("a", V4[0]) and lan.has("a", MORE4[0])


def test_new_vip_with_address_conflict_is_rejected(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    lan.ip("b", f"address add {MORE4[0]}/24 dev eth0")
    answer = configure(a, g=[V4, MORE4])
    assert answer == f"OSError: {lan.mac('b')} answers for {MORE4[0]}"
    assert lan.has("a", V4[0]) and not lan.has("a", MORE4[0])
    assert len(a.call("removal_messages")["g"]) == 1
    lan.ip("b", f"address del {MORE4[0]}/24 dev eth0")
    assert configure(a, g=[V4, MORE4]) is None
    assert lan.has("a", MORE4[0])


def test_adding_and_removing_a_group_does_not_affect_a_held_group(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    assert configure(a, g=[V4], h=[MORE4]) is None
    others(a)
    a.add("h")
    assert lan.has("a", MORE4[0])
    assert configure(a, g=[V4]) is None
    assert not lan.has("a", MORE4[0]) and lan.has("a", V4[0])
    assert [*a.call("removal_messages")] == ["g"]


def test_new_vip_is_not_added_after_lease_expiry(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    a.call("hold_until", time.monotonic_ns() - SECOND)
    configure(a, g=[V4, MORE4])
    assert not lan.has("a", MORE4[0])


def test_new_lifetime_applies_from_the_next_renewal(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    assert configure(a, lifetime_s=60, g=[V4]) is None
    eventually(
        lambda: (
            "valid_lft 6" in lan.ip("a", f"address show to {V4[0]}")
            or "valid_lft 5" in lan.ip("a", f"address show to {V4[0]}")
        )
    )


def test_missing_interface_is_reported_only_for_the_new_group(lan):
    a = VipHost(lan, "a", g=[V4])
    a.add()
    assert configure(a, g=[V4], h=[("192.0.2.1", 24, "eth9")]) is None
    reported = others(a)
    assert [(entry["event"], entry["group"], entry["ok"]) for entry in reported] == [
        ("ConditionChanged", "h", False)
    ]
    assert configure(a, g=[V4]) is None
    assert [(entry["group"], entry["ok"]) for entry in others(a)] == [("h", True)]


def test_connections_to_an_unconfigured_vip_are_closed(lan):
    a = VipHost(lan, "a", g=[V4, MORE4])
    a.add()
    server = lan.start(
        "a",
        "python3",
        "-c",
        "import socket,time\n"
        "s = socket.create_server(('0.0.0.0', 5000))\n"
        "c = [s.accept(), s.accept()]\ntime.sleep(60)",
    )
    for vip in (V4, MORE4):
        lan.start(
            "client",
            "python3",
            "-c",
            "import socket,time\n"
            "for _ in range(100):\n"
            "    try:\n"
            f"        c = socket.create_connection(('{vip[0]}', 5000))\n"
            "        break\n"
            "    except OSError:\n"
            "        time.sleep(0.05)\n"
            "time.sleep(60)",
        )

    def connected(vip) -> bool:
        return bool(lan.run("a", "ss", "-Htn", "state", "established", "src", vip[0]))

    eventually(lambda: connected(V4) and connected(MORE4))
    assert configure(a, g=[V4]) is None
    assert connected(V4) and not connected(MORE4)
    server.kill()
