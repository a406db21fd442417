"""Network facts of the doctor, collected in real network namespaces."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.admin.doctor.collect import machine, network
from hamgr.admin.doctor.network import UNROUTED_ADDRESS
from tests.support.netns import Segment, eventually
from tests.unit.admin.doctor.local_configuration import HERE

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def lan() -> Iterator[Segment]:
    with Segment("n1", "n2") as made:
        yield made


def test_interfaces_routes_and_settings_match_the_kernel(lan: Segment) -> None:
    lan.ip("n1", "link add ring2 type veth peer name other2")
    lan.ip("n1", "link set ring2 mtu 1400")
    lan.ip("n1", "address add 10.1.0.1/24 dev ring2")
    lan.ip("n1", "address add 10.0.0.100/32 dev eth0")
    for setting in (
        "ipv4/conf/all/rp_filter=1",
        "ipv4/conf/eth0/rp_filter=2",
        "ipv4/conf/ring2/arp_ignore=8",
        "ipv4/ip_nonlocal_bind=1",
        "ipv6/conf/ring2/disable_ipv6=1",
    ):
        lan.run("n1", "sysctl", "-w", f"net/{setting}")
    found = lan.call("n1", network.network, HERE)
    links = {link.name: link for link in found.links}
    assert links["eth0"].addresses[:2] == ("10.0.0.1/24", "10.0.0.100/32")
    assert (links["eth0"].fault, links["ring2"].fault) == ("", "ring2 is down")
    assert (links["eth0"].mtu, links["ring2"].mtu) == (1500, 1400)
    assert [links[name].settings["rp_filter"] for name in ("eth0", "ring2", "lo")] == [2, 1, 1]
    assert links["ring2"].settings["arp_ignore"] == 8
    assert links["ring2"].settings["disable_ipv6"] == 1
    assert found.settings == {"ipv4.ip_nonlocal_bind": 1, "ipv6.ip_nonlocal_bind": 0}
    assert [(vip.address, vip.interface) for vip in found.vips] == [("10.0.0.100/24", "eth0")]
    assert found.sources["10.0.0.2"] == "10.0.0.1"
    assert found.sources["10.9.0.3"] == found.sources[UNROUTED_ADDRESS] == ""


def test_address_managers_are_found_only_in_this_network_namespace(
    lan: Segment, tmp_path: Path
) -> None:
    program = tmp_path / "keepalived"
    shutil.copy("/bin/sleep", program)
    lan.start("n2", str(program), "1000")
    eventually(lambda: "keepalived" in lan.call("n2", machine._neighbours))
    assert "keepalived" not in lan.call("n1", machine._neighbours)
