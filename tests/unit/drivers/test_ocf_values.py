"""The emulated Pacemaker commands keep shell and SQL syntax away from resource agents."""

import pytest

from hamgr.adapters.attributes.store import Lifetime
from hamgr.drivers.ocf.commands import OK, CommandHandler
from hamgr.model.topology import single_node_topology
from tests.unit.adapters.attributes.fakes import Node

pytestmark = pytest.mark.quick


QUERIES = (
    ("attrd_updater", ("-n", "a", "-Q")),
    ("attrd_updater", ("-n", "a", "-Q", "-A")),
    ("crm_attribute", ("-n", "a", "-l", "reboot", "-G", "-q")),
    ("cibadmin", ("-Q", "-A", "//nvpair[@name='a']")),
)
UNSAFE = ("$(id)", "`id`", 'a";id;"', "a' or '", "a\\", "a\nid", "a /tmp/* b")


def commands(attributes: Node) -> CommandHandler:
    return CommandHandler("n1", attributes, lambda: single_node_topology("n1"), dict)


@pytest.mark.parametrize("value", UNSAFE)
def test_unsafe_value_is_not_printed(value: str) -> None:
    attributes = Node("n1")
    attributes.set("n1", "a", value, Lifetime.REBOOT)
    for name, arguments in QUERIES:
        result = commands(attributes).execute("app-db", name, arguments)
        assert (result.code != OK, result.out) == (True, "")


@pytest.mark.parametrize("value", UNSAFE)
def test_unsafe_value_is_not_stored(value: str) -> None:
    attributes = Node("n1")
    handler = commands(attributes)
    assert handler.execute("app-db", "attrd_updater", ("-n", "a", "-U", value)).code != OK
    assert handler.execute("app-db", "crm_attribute", ("-N", "n1", "-n", "a", "-v", value)).code
    assert "a" not in attributes.of("n1")


@pytest.mark.parametrize("value", ["10.0.0.1|bin.000003|4", "0-1-7,1-2-9", "[fd00::1]", "a b;c"])
def test_values_that_resource_agents_use_pass(value: str) -> None:
    handler = commands(Node("n1"))
    assert handler.execute("app-db", "attrd_updater", ("-n", "a", "-U", value)).code == OK
    for name, arguments in QUERIES:
        assert value in handler.execute("app-db", name, arguments).out
