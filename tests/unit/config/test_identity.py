"""Identification of the local node by explicit name, host name or address."""

import socket
from ipaddress import ip_address

import pytest

from hamgr.config.load import IdentityError, NoMatchingNodeError, host_names, identify_node, parse
from hamgr.config.schema import Config
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


def document(text: str = GOOD) -> Config:
    found = parse(text).config
    assert found is not None
    return found


def test_explicit_name_takes_precedence() -> None:
    assert identify_node(document(), "n2", ["n1"], [ip_address("10.0.0.13")]) == "n2"


def test_host_name_comes_before_address() -> None:
    assert identify_node(document(), None, ["N1"], [ip_address("10.0.0.13")]) == "n1"


def test_any_local_address_identifies_the_node() -> None:
    local = [ip_address("192.0.2.1"), ip_address("10.1.0.12")]
    assert identify_node(document(), "", ["web7"], local) == "n2"


@pytest.mark.parametrize(
    ("wanted", "hosts", "local", "fragment"),
    [
        ("n", [], [], 'no node is named "n"'),
        ("n22", [], [], 'did you mean "n2"?'),
        (None, ["web7"], ["192.0.2.1"], "web7"),
        (None, [], [], "--node NAME"),
        (None, ["n1", "n2"], [], "host names n1, n2"),
        (None, ["web7"], ["10.0.0.11", "10.0.0.12"], "several nodes (n1, n2)"),
    ],
)
def test_failed_identification_reports_what_was_tried(
    wanted: str | None, hosts: list[str], local: list[str], fragment: str
) -> None:
    with pytest.raises(IdentityError) as caught:
        identify_node(document(), wanted, hosts, [ip_address(each) for each in local])
    assert fragment in str(caught.value)
    by_now = not wanted and not {*hosts, *local} & {"n1", "10.0.0.11"}
    assert isinstance(caught.value, NoMatchingNodeError) == by_now, "an address may come late"


def test_host_names_begin_with_the_full_one() -> None:
    assert host_names()[0] == socket.gethostname()
    assert host_names()[-1] == socket.gethostname().split(".")[0]


@pytest.mark.parametrize("name", ["DB1", "ip-10-0-0-11.eu-west-1.compute.internal", "x" * 64])
def test_any_host_name_is_a_node_name(name: str) -> None:
    config = document(GOOD.replace("[node.n1]", f'[node."{name}"]').replace('"n1"', f'"{name}"'))
    assert identify_node(config, None, [name.swapcase()], []) == name


@pytest.mark.parametrize("name", ["N2", "x" * 65, "a/b", "-a", ".."])
def test_other_node_names_are_rejected(name: str) -> None:
    text = GOOD.replace("[node.n1]", f'[node."{name}"]').replace('"n1"', f'"{name}"')
    assert [error.key.partition(".")[0] for error in parse(text).errors] == ["node"]
