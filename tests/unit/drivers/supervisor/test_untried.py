"""Changed settings that no action has used yet."""

import pytest
from msgspec.structs import replace

from hamgr.config.load import parse
from hamgr.config.specs import drivers_config
from hamgr.drivers.supervisor.untried import UntriedChanges
from hamgr.model.effects import RunService

pytestmark = pytest.mark.quick


BASE = """
cluster = { name = "crm", zookeeper = ["10.0.0.1"], key_file = "/key" }
node.n1.addresses = ["10.0.0.1"]
node.n2.addresses = ["10.0.0.2"]
node.w = { addresses = ["10.0.0.3"], witness = true }
check.up.command = "/bin/check"
[group.crm]
nodes = ["n1", "n2"]
[[group.crm.service]]
name = "app"
"""
HOOK = BASE + 'start = "/bin/old"\nstop = "/bin/halt"\nready_checks = ["up"]'
OCF = BASE + 'driver = "ocf"\nagent = "ocf:heartbeat:Dummy"\nparameters.state = "/old"'
PROXY = f"""{BASE}driver = "haproxy"
listen = "0.0.0.0:80"
backends = {{ group = "app", port = 8000 }}
limits.open_files = 2000
[group.app]
nodes = ["n1"]
vips = ["10.0.0.9/24"]
"""
KEY = "crm", "app"
START = RunService(run=1, group="crm", service="app", action="start", epoch=1, timeout=1)


class Nodes:
    """Two agents, and their replicated attributes."""

    def __init__(self, text):
        self.values = {"n1": {}, "n2": {}}
        self.restart(text)

    def restart(self, text):
        self.first, self.second = (UntriedChanges(node, self) for node in self.values)
        self.apply(text)

    def apply(self, text):
        parsed = parse(text)
        assert parsed.config, parsed.errors
        for each in (self.first, self.second):
            each.configure(drivers_config(parsed.config))

    def untried(self):
        return [each.by_service().get(KEY) for each in (self.first, self.second)]

    def of(self, node):
        return {name: value for name, value in self.values[node].items() if value}

    def get(self, node, name, lifetime):
        return self.values[node].get(name)

    def set(self, node, name, value, lifetime):
        self.values[node][name] = value


@pytest.mark.parametrize(
    ("text", "old", "name"),
    [
        (HOOK, "/old", "start"),
        (OCF, "/old", "start"),
        (HOOK, "/check", "ready_checks"),
        (f'{OCF}\nsecrets.passwd = "/secret"', "/secret", "start"),
    ],
    ids=["hook", "ocf", "check", "secret"],
)
def test_change_is_untried_until_it_succeeds_on_one_node(text, old, name):
    nodes = Nodes(text)
    nodes.first.begin(START)
    nodes.apply(text.replace(old, "/new"))
    nodes.first.end(1, ok=True)  # This action began before the change.
    nodes.restart(text.replace(old, "/new"))
    for ok in (False, True):
        assert nodes.untried() == [(name,)] * 2
        nodes.second.begin(START)
        nodes.second.end(1, ok=ok)
    assert not any(nodes.untried())


def test_only_a_return_to_tried_settings_ends_the_report():
    nodes = Nodes(HOOK)
    for program in ("/a", "/b", "/a", "/old"):
        nodes.apply(HOOK.replace("/old", program))
        assert any(nodes.untried()) == (program != "/old")
    nodes.apply(OCF.replace('"app"', '"other"'))
    assert not nodes.of("n1")


@pytest.mark.parametrize("driver", ["mariadb", "mysql", "mongodb", "postgresql"])
@pytest.mark.parametrize(
    "key",
    [
        'parameters.listen_addresses = "10.0.0.1"',
        "limits.open_files = 2000",
        'parameters.log_directory = "/logs"',
    ],
)
def test_server_options_must_be_tried_on_each_node(driver, key):
    text = f'{BASE}driver = "{driver}"\npromotable = true\n'
    text += 'secrets.password = "/password"\n' * (driver in ("mysql", "mongodb"))
    nodes = Nodes(text)
    nodes.apply(text + key)
    nodes.first.server_started(KEY)
    nodes.second.begin(START)  # The action may find a running server.
    nodes.second.end(1, ok=True)
    assert nodes.untried() == [None, ("server",)]


def test_changed_limits_of_a_proxy_need_a_start():
    nodes = Nodes(PROXY)
    nodes.apply(PROXY.replace("2000", "3000"))
    assert nodes.untried() == [("start",)] * 2


def test_added_service_is_untried_until_it_has_stopped():
    nodes = Nodes(OCF.replace('"app"', '"other"'))
    nodes.apply(HOOK)
    nodes.restart(HOOK)
    for action in ("start", "stop"):
        assert nodes.untried() == [("stop",)] * 2
        nodes.first.begin(replace(START, action=action))
        nodes.first.end(1, ok=True)
    assert not any(nodes.untried())


def test_added_node_has_nothing_to_try():
    nodes = Nodes(HOOK.replace('["n1", "n2"]', '["n1"]'))
    nodes.apply(HOOK)
    assert not any(nodes.untried())
