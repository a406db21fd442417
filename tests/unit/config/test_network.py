"""Tests of the validation and conversion of a group's network settings."""

import pytest

from hamgr import deadman
from hamgr.adapters.net import desired, messages
from hamgr.adapters.net.vip import GroupRoute, GroupRule, Subnet
from hamgr.config import validate_network
from hamgr.config.diff import merge_configs
from hamgr.config.load import FILE_BYTES_MAX, digest, parse, to_tables
from hamgr.config.network import group_networks
from hamgr.config.schema import Config
from tests.unit.config.files import GOOD, errors, reading, warnings

pytestmark = pytest.mark.quick


VIPS = 'vips = ["10.0.0.100/24"]'
OTHER = '[group.web]\nnodes = ["n1", "n2"]\n{}\n[group.crm]'
ROUTE = 'routes = [{ destination = "0.0.0.0/0", gateway = "10.0.0.1" }]'
RULE = 'rules = [{ priority = 9, source = "10.0.0.100", table = 7 }]'
MAC = 'virtual_mac = "02:00:5E:00:01:33"'


def config(settings: str) -> Config:
    result = reading((VIPS, settings))
    assert result.config is not None, result.errors
    return result.config


def many_vips(count: int) -> str:
    return f"vips = {[f'10.80.{1 + at // 250}.{1 + at % 250}/16' for at in range(count)]}"


def test_each_node_gets_its_own_interface_names() -> None:
    found = config(
        'vips = [{ address = "10.0.0.100/24", interface = { n1 = "eth0", n2 = "ens3" } }]\n'
        f'track_interfaces = ["bond0", {{ n2 = "eno1" }}]\n{ROUTE}\n{RULE}\n{MAC}'
    )
    n1, n2, n3 = (group_networks(found, node)["crm"] for node in ("n1", "n2", "n3"))
    assert (n1.vips[0].interface, n1.tracked) == ("eth0", ("bond0",))
    assert (n2.vips[0].interface, n2.tracked) == ("ens3", ("bond0", "eno1"))
    assert n1.routes and n1.rules and n1.virtual_mac == bytes.fromhex("02005e000133")
    assert not (n3.is_member or n3.routes or n3.rules or n3.virtual_mac or n3.tracked)
    shown = to_tables(found, defaults=False)["group"]["crm"]
    assert shown["vips"][0]["interface"] == {"n1": "eth0", "n2": "ens3"}
    assert shown["track_interfaces"] == ["bond0", {"n2": "eno1"}]
    assert digest(found) != digest(config(VIPS))


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ('routes = [{ destination = "10.9.0.0/16" }]', "routes[0]"),
        (
            'routes = [{ destination = "10.9.0.1/16", gateway = "10.0.0.1" }]',
            "routes[0].destination",
        ),
        ('routes = [{ destination = "::/0", gateway = "10.0.0.1" }]', "routes[0].gateway"),
        ('routes = [{ destination = "::/0", gateway = "fe80::1" }]', "routes[0]"),
        (ROUTE.replace(" }", ', source = "10.0.0.7" }'), "routes[0].source"),
        (ROUTE.replace(" }", ", table = 253 }"), "routes[0].table"),
        (ROUTE.replace(" }", ", metric = -1 }"), "routes[0].metric"),
        (ROUTE.replace(" }", ', interface = { n1 = "eth0" } }'), "routes[0].interface"),
        ("rules = [{ priority = 9, table = 7 }]", "rules[0]"),
        (RULE.replace(" }", ', destination = "::/0" }'), "rules[0]"),
        (RULE.replace("= 9", "= 0"), "rules[0].priority"),
        ('virtual_mac = "01:00:5e:00:01:33"', "virtual_mac"),
        ('track_interfaces = [{ n9 = "eth0" }]', "track_interfaces[0]"),
    ],
)
def test_invalid_setting_gives_one_error_at_its_key(settings: str, key: str) -> None:
    assert [error[1] for error in errors((VIPS, f"{VIPS}\n{settings}"))] == [f"group.crm.{key}"]


@pytest.mark.parametrize("settings", [ROUTE, RULE, MAC])
def test_two_groups_cannot_share_an_item(settings: str) -> None:
    other = OTHER.format(f'vips = ["10.0.0.101/24"]\n{settings}')
    assert len(errors((VIPS, f"{VIPS}\n{settings}"), ("[group.crm]", other))) == 1


@pytest.mark.parametrize(
    ("interface", "count"), [('"eth1"', 0), ('"eth0"', 1), ('{ n1 = "eth1", n2 = "eth0" }', 1)]
)
def test_link_local_vip_is_unique_per_interface(interface: str, count: int) -> None:
    vips = 'vips = [{{ address = "fe80::1/64", interface = {} }}]'
    other = OTHER.format(vips.format(interface))
    assert len(errors((VIPS, vips.format('"eth0"')), ("[group.crm]", other))) == count


def test_unknown_subnet_gives_one_warning_and_a_single_address_none() -> None:
    usual = len(warnings())
    assert len(warnings((VIPS, many_vips(30)))) == usual + 1
    assert len(warnings((VIPS, 'vips = ["10.0.0.100/32"]'))) == usual


def test_removed_routes_and_rules_are_remembered_for_the_cleanup() -> None:
    old = config(f"{VIPS}\n{ROUTE}\n{RULE}\n{MAC}")
    assert merge_configs(config(VIPS), old).group == old.group


def test_size_limits_are_enforced() -> None:
    limit = validate_network.VIPS_PER_GROUP_MAX
    assert [error[1] for error in errors((VIPS, many_vips(limit + 1)))] == ["group.crm.vips"]
    assert parse(GOOD + "#" * FILE_BYTES_MAX).errors


def test_largest_valid_group_fits_into_a_message_to_the_deadman() -> None:
    address = bytes(range(16))
    subnet = Subnet(address, 128)
    route = messages.remove_route(GroupRoute(subnet, address, metric=desired.subnet_metric("g")))
    rule = messages.remove_rule(GroupRule(1, 1, subnet, subnet, 1))
    size = validate_network.VIPS_PER_GROUP_MAX * len(messages.remove_address(address, 1) + route)
    size += validate_network.ROUTES_PER_GROUP_MAX * len(route + rule)
    assert size < deadman.LARGEST - 16 * 1024
