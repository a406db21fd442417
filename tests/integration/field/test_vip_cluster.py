"""Groups move away from nodes that cannot serve their VIPs, and configuration changes are safe."""

from collections.abc import Iterator

import pytest

from tests.integration.field.client_lan import ClientLan, apply_groups, client_lan, sysctl
from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.spec import CLIENT

pytestmark = pytest.mark.nightly


NODES = 'nodes = ["n1", "n2", "n3"]'
BASE = f'[group.base]\n{NODES}\nvips = ["10.77.1.100/24"]\n'
VIP, VIP6 = "192.0.2.100", "2001:db8:9::100"


@pytest.fixture(scope="module")
def lan() -> Iterator[ClientLan]:
    with field_lab("vips", custom_groups=BASE) as lab, client_lan(lab) as lan:
        lab.wait_settled()
        yield lan


def configure(lan: ClientLan, name: str, settings: str, nodes: str = NODES) -> None:
    """Apply a configuration in which this group replaces that of the previous test."""
    result = apply_groups(lan.lab, f"{BASE}[group.{name}]\n{nodes}\n{settings}\n")
    assert result.returncode == 0, result.stdout + result.stderr


def wait_served(lan: ClientLan, group: str, node: str, *vips: str) -> None:
    wait_until(lambda: active_nodes(lan.lab, group) == [node], f"{group} is active on {node}")
    wait_until(lambda: not lan.unreachable(vips), f"{vips} are reachable")


def problems(lan: ClientLan, node: str) -> str:
    return str(cluster_status(lan.lab, node))


def successor(lan: ClientLan, group: str) -> str:
    status = lan.lab.nodes["n1"].status()
    assert status is not None
    grant = status["snapshot"]["plan"]["groups"][group]["successor"]
    return str(grant["node"]) if grant else ""


def test_nodes_that_cannot_add_a_vip_are_ineligible_until_they_can(lan):
    configure(lan, "six", f'vips = [{{ address = "{VIP6}/64", interface = "lan0" }}]')
    wait_served(lan, "six", "n1", VIP6)
    sysctl(lan.space("n2"), "net.ipv6.conf.lan0.disable_ipv6=1")
    wait_until(lambda: successor(lan, "six") == "n3", "n3 replaces n2 as the successor")
    assert "Permission denied" in problems(lan, "n3")
    lan.ip("n1", "link set lan0 mtu 1200")
    wait_served(lan, "six", "n3", VIP6)
    sysctl(lan.space("n2"), "net.ipv6.conf.lan0.disable_ipv6=0")
    wait_until(lambda: successor(lan, "six") == "n2", "n2 is the successor again")
    lan.ip("n1", "link set lan0 mtu 1500")


def test_applied_group_avoids_a_link_that_is_already_down(lan):
    lan.set_carrier("n1", up=False)
    try:
        configure(lan, "late", 'vips = ["192.0.2.104/24"]')
        wait_served(lan, "late", "n2", "192.0.2.104")
        assert "lan0 has no carrier" in problems(lan, "n2")
    finally:
        lan.set_carrier("n1", up=True)
    wait_until(lambda: "lan0 has no carrier" not in problems(lan, "n1"), "n1 is eligible")


def test_node_added_to_a_group_knows_that_its_link_is_down(lan):
    vips = 'vips = ["192.0.2.105/24"]'
    configure(lan, "grown", vips, 'nodes = ["n1", "n3"]')
    lan.set_carrier("n2", up=False)
    try:
        configure(lan, "grown", vips)
        wait_until(lambda: "lan0 has no carrier" in problems(lan, "n3"), "n2 is ineligible")
        assert successor(lan, "grown") == "n3"
    finally:
        lan.set_carrier("n2", up=True)


def test_duplicate_address_is_refused_before_a_revision_is_written(lan):
    def revision() -> str:
        return lan.lab.hamgr("n2", "config", "diff", "--json", "--overwrite").stdout

    configure(lan, "dup", 'vips = ["192.0.2.106/24"]')
    lan.ip(CLIENT, "addr add 192.0.2.120/32 dev lan0")
    changed = f'{BASE}[group.dup]\n{NODES}\nvips = ["192.0.2.106/24", "192.0.2.120/24"]\n'
    result = apply_groups(lan.lab, changed, "n2")
    assert result.returncode == 1 and "192.0.2.120" in result.stdout + result.stderr
    assert '"differs"' in revision()
    assert lan.lab.hamgr("n2", "switchover", "dup", "--yes").returncode == 0
    assert lan.nodes_with("192.0.2.120") == []


def test_vip_on_another_node_is_removed_except_in_maintenance(lan):
    configure(lan, "stray", 'vips = ["192.0.2.107/24"]')
    wait_served(lan, "stray", "n1", "192.0.2.107")
    lan.ip("n3", "addr add 192.0.2.107/32 dev lan0")
    wait_until(lambda: lan.nodes_with("192.0.2.107") == ["n1"], "n3 removes the VIP")
    assert lan.lab.hamgr("n1", "maintenance", "on", "--group", "stray", "--yes").returncode == 0
    lan.ip("n3", "addr add 192.0.2.107/32 dev lan0")
    assert "192.0.2.107" in problems(lan, "n3")  # This takes longer than a removal would.
    assert lan.nodes_with("192.0.2.107") == ["n1", "n3"]
    assert lan.lab.hamgr("n1", "maintenance", "off", "--group", "stray", "--yes").returncode == 0
    wait_until(lambda: lan.nodes_with("192.0.2.107") == ["n1"], "n3 removes the VIP")


def test_group_leaves_a_node_whose_tracked_interface_fails(lan):
    for node, name in (("n1", "up1"), ("n2", "up2"), ("n3", "up3")):
        lan.ip(node, f"link add {name} up type veth peer name far", "link set far up")
    lan.ip("n2", "link property add dev lan0 altname clients-of-the-second-node")
    configure(
        lan,
        "tracked",
        'vips = [{ address = "192.0.2.108/24", interface = '
        '{ n1 = "lan0", n2 = "clients-of-the-second-node", n3 = "lan0" } }]\n'
        'track_interfaces = [{ n1 = "up1", n2 = "up2", n3 = "up3" }]',
    )
    wait_served(lan, "tracked", "n1", "192.0.2.108")
    lan.ip("n1", "link set far down")
    wait_served(lan, "tracked", "n2", "192.0.2.108")


def test_virtual_mac_routes_and_rules_leave_a_frozen_holder(lan):
    mac = "02:00:5e:00:01:34"
    configure(
        lan,
        "gateway",
        f'vips = ["{VIP}/24"]\nvirtual_mac = "{mac}"\n'
        'routes = [{ destination = "10.9.0.0/16", gateway = "192.0.2.250", table = 100 }]\n'
        f'rules = [{{ priority = 900, source = "{VIP}", table = 100 }}]',
    )

    def leftovers(node: str) -> list[bool]:
        return [
            "10.9.0.0/16" in lan.ip(node, "route show table all"),
            VIP in lan.ip(node, "rule show"),
            mac in lan.ip(node, "link show up"),
        ]

    wait_served(lan, "gateway", "n1", VIP)
    assert leftovers("n1") == [True] * 3 and leftovers("n2") == [False] * 3
    wait_until(lambda: cluster_status(lan.lab, "n3")["health"] == "healthy", "a healthy cluster")
    lan.ip(CLIENT, f"neigh replace {VIP} lladdr {mac} dev lan0 nud permanent")
    lan.lab.freeze("n1")
    try:
        wait_until(lambda: lan.nodes_with(VIP) == ["n2"], "n2 takes over")
        wait_until(lambda: not lan.unreachable([VIP]), "the client reaches n2")
        assert leftovers("n1") == [False] * 3 and leftovers("n2") == [True] * 3
    finally:
        lan.lab.thaw("n1")
