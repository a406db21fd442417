"""Parsing the metadata of resource agents, and checking services against it."""

from pathlib import Path

import pytest

from hamgr.adapters.agent_metadata import AgentMetadata, MetadataError, duration, parse
from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.drivers.ocf.catalogue import AgentCatalogue, ResourceAgentUnknownError
from hamgr.drivers.ocf.checks import check, uniqueness_conflicts
from hamgr.model.types import MILLISECOND, SECOND
from tests.integration.ocf.ocf_service import write_agent

pytestmark = pytest.mark.quick


OLD = """<?xml version="1.0"?>
<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">
<resource-agent name="old" version="0.9">
<longdesc lang="de">Alt</longdesc><longdesc lang="en">
An old agent.
</longdesc>
<shortdesc lang="en">Old agent</shortdesc>
<parameters>
<parameter name="config" unique="1" required="1">
<shortdesc lang="en">configuration file</shortdesc><content type="string"/></parameter>
<parameter name="port"><content type="integer" default="80"/></parameter>
<parameter name="port"><content type="string" default="second"/></parameter>
<parameter name="debug"><content type="boolean" default="false"/></parameter>
</parameters>
<actions>
<action name="start" timeout="90"/><action name="promote" timeout="1min"/>
<action name="demote" timeout="20s"/>
<action name="monitor" depth="0" timeout="20s" interval="10s" role="Slave"/>
<action name="monitor" depth="10" timeout="500ms" interval="9s" role="Master"/>
</actions>
</resource-agent>
"""
NEW = """<resource-agent name="new">
<version>1.1</version><deprecated/>
<shortdesc lang="en">New agent</shortdesc>
<parameters>
<parameter name="mode" unique-group="place" reloadable="1" required="0">
<content type="select"><option value="fast"/><option value="safe"/></content></parameter>
<parameter name="wait" unique-group="place"><deprecated/>
<content type="second" default="3"/></parameter>
</parameters>
<actions><action name="start" timeout="20s"/><action name="notify" timeout="20s"/></actions>
</resource-agent>
"""


def test_api_1_0_metadata_is_parsed() -> None:
    old = parse(OLD)
    assert old.name == "old"
    config, port, debug = old.parameters
    assert (config.name, config.required, config.unique_group, config.summary) == (
        "config",
        True,
        "config",
        "configuration file",
    )
    assert (port.type, port.default, port.unique_group) == ("integer", "80", "")
    assert debug.type == "boolean"
    assert old.promotable and not old.supports("notify")
    assert old.advised_timeout("monitor") == 20 * SECOND
    assert old.advised_timeout("start") == 90 * SECOND
    assert old.advised_timeout("promote") == 60 * SECOND
    assert old.advised_timeout("stop") == 0


def test_api_1_1_metadata_is_parsed() -> None:
    new = parse(NEW)
    assert (new.deprecated, new.promotable) == (True, False)
    mode, wait = new.parameters
    assert (mode.unique_group, mode.options) == ("place", ("fast", "safe"))
    assert (wait.unique_group, wait.deprecated, wait.type) == ("place", True, "second")


@pytest.mark.parametrize(
    "before, after",
    [("WARNING: <b>odd\n", ""), ("", "\nand <more/> rubbish"), ("\ufeff\n\n", "\n")],
)
def test_text_around_the_metadata_is_ignored(before: str, after: str) -> None:
    assert parse(before + OLD + after) == parse(OLD)


@pytest.mark.parametrize(
    "text, reason",
    [
        ("", "the output contains no resource-agent element"),
        ("usage: x {start|stop}", "the output contains no resource-agent element"),
        ("<resource-agent name='x'>", "the output contains no resource-agent element"),
        ("<resource-agent></resource-agent>", "the resource-agent element has no name"),
        (
            "<resource-agent name='x'><a></resource-agent>",
            "the output is not valid XML: mismatched tag: line 1, column 30",
        ),
    ],
)
def test_invalid_metadata_is_rejected(text: str, reason: str) -> None:
    with pytest.raises(MetadataError) as error:
        parse(text)
    assert str(error.value) == reason


@pytest.mark.parametrize(
    "text, span",
    [
        ("20", 20 * SECOND),
        ("20s", 20 * SECOND),
        (" 2 min ", 120 * SECOND),
        ("1h", 3600 * SECOND),
        ("250ms", 250 * MILLISECOND),
        ("", 0),
        ("soon", 0),
        ("5 parsecs", 0),
    ],
)
def test_durations_are_parsed(text: str, span: int) -> None:
    assert duration(text) == span


# ---- Checking a service


def errors(parameters: dict[str, str], metadata: AgentMetadata, **roles: bool) -> dict[str, str]:
    agent = ResourceAgent(name="ocf:test:old", parameters=parameters, **roles)
    return dict(check(agent, metadata, {}).errors)


@pytest.mark.parametrize("extra", [{}, {"port": "8080", "debug": "Yes", "trace_ra": "1"}])
def test_valid_parameters_pass(extra: dict[str, str]) -> None:
    assert errors({"config": "/x", **extra}, parse(OLD)) == {}


@pytest.mark.parametrize(
    "parameters, key, message",
    [
        ({}, "config", "requires this parameter (configuration file)"),
        ({"config": ""}, "config", "requires this parameter"),
        ({"config": "/x", "prot": "1"}, "prot", "did you mean port?"),
        ({"config": "/x", "zzz": "1"}, "zzz", "it accepts config, debug, port"),
    ],
)
def test_invalid_parameter_is_reported(parameters: dict[str, str], key: str, message: str) -> None:
    [(path, text)] = errors(parameters, parse(OLD)).items()
    assert path == f"parameters.{key}" and message in text


@pytest.mark.parametrize(
    "text, name, value, is_reported",
    [
        (OLD, "port", "http", True),
        (OLD, "debug", "safe", True),
        (NEW, "mode", "slow", True),
        (NEW, "wait", "long", True),
        (OLD.replace('default="80"', 'default="5s"'), "port", "12s", False),
    ],
    ids=["integer", "boolean", "select", "second", "default of another type"],
)
def test_value_of_another_type_is_only_a_warning(text, name, value, is_reported) -> None:
    result = check(ResourceAgent(name="ocf:test:old", parameters={name: value}), parse(text), {})
    assert f"parameters.{name}" not in dict(result.errors)
    assert any(repr(value) in each.text for each in result.warnings) == is_reported


def test_unsupported_actions_are_reported() -> None:
    assert list(errors({}, parse(NEW), promotable=True, notify=True)) == ["promotable"]
    assert list(errors({"config": "/x"}, parse(OLD), promotable=True, notify=True)) == ["notify"]


def test_short_timeouts_and_deprecations_are_warnings() -> None:
    old = check(
        ResourceAgent(name="ocf:test:old", parameters={"config": "/x"}),
        parse(OLD),
        {"start": 30 * SECOND, "stop": SECOND},
    )
    [(key, text)] = old.warnings
    assert old.errors == () and key == "start_timeout" and "30 s" in text and "90 s" in text
    new = check(ResourceAgent(name="ocf:test:new", parameters={"wait": "1"}), parse(NEW), {})
    assert [warning.key for warning in new.warnings] == ["agent", "parameters.wait"]


def test_services_with_equal_unique_parameters_conflict() -> None:
    def services(*places: tuple[str, str]) -> dict[str, tuple[ResourceAgent, AgentMetadata]]:
        return {
            ("g", f"s{number}"): (
                ResourceAgent(name="ocf:test:new", parameters={"mode": mode, "wait": wait}),
                parse(NEW),
            )
            for number, (mode, wait) in enumerate(places)
        }

    assert list(uniqueness_conflicts(services(("fast", "1"), ("fast", "2"), ("safe", "1")))) == []
    [(key, conflict)] = uniqueness_conflicts(services(("fast", "1"), ("fast", "1")))
    assert (key, conflict.key) == (("g", "s1"), "parameters.mode")
    assert "s0 of group g has the same mode and wait" in conflict.text
    nothing = (ResourceAgent(name="ocf:test:new"), parse(NEW))
    assert list(uniqueness_conflicts({("g", "a"): nothing, ("g", "b"): nothing})) == []


# ---- The catalogue


def test_metadata_is_cached_until_the_agent_changes(tmp_path: Path) -> None:
    root = write_agent(tmp_path, f"echo asked >>{tmp_path}/asked; cat <<'E'\n{OLD}\nE\nexit 1")
    catalogue = AgentCatalogue(root)
    assert catalogue.names() == ("ocf:test:thing",)
    for _ in range(3):
        assert catalogue.metadata("ocf:test:thing").name == "old"
    assert (tmp_path / "asked").read_text() == "asked\n"
    write_agent(tmp_path, f"cat <<'E'\n{NEW}\nE")
    assert catalogue.metadata("ocf:test:thing").name == "new"


@pytest.mark.parametrize(
    "name, script, reason",
    [
        ("ocf:test:none", "", "/test/none: No such file or directory; install its package"),
        ("ocf:test:think", "", "did you mean ocf:test:thing?"),
        ("ocf:test:thing", "exit 0", "contains no resource-agent element"),
        ("ocf:test:thing", "exec sleep 60", "no answer in 2 s"),
        ("nginx", "", "is not a resource agent name"),
        ("ocf:../../bin:sh", "", "is not a resource agent name"),
    ],
)
def test_unusable_agent_raises(tmp_path: Path, name: str, script: str, reason: str) -> None:
    root = write_agent(tmp_path, script)
    with pytest.raises(ResourceAgentUnknownError) as error:
        AgentCatalogue(root, timeout_s=2).metadata(name)
    assert reason in str(error.value)
