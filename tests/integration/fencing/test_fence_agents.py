"""Test metadata parsing, option checks and actions with Debian's unmodified fence agents."""

import functools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hamgr.adapters.agent_metadata import AgentMetadata
from hamgr.adapters.fence import Catalogue, Device, FenceAgentUnknownError, check
from hamgr.config.load import parse as parse_file
from hamgr.model.types import Power
from tests.unit.adapters.fencing import Asked, FixedSecret, once, run_scenario
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.nightly


WITHOUT_METADATA = {"fence_ack_manual"}
"""Agents without metadata. fence_ack_manual prompts an operator."""
SECRET_PATTERN = re.compile("pass|secret|token|key(?!stone)|communit|credential", re.IGNORECASE)
NO_SECRETS = {
    "identity_file",
    "passwd_script",
    "password_script",
    "snmp_priv_passwd_script",
    "tlskey",
    "token_file",  # These options name the location of a secret.
    "key_value",
    "plug",
    "port",  # These options identify a node's disk reservation key.
    "sudo",
    "use_sudo",  # The descriptions mention "without a password".
}
"""Options whose name or description suggests a secret, but whose value is not secret."""
INSTALLED = [name for name in Catalogue().names() if name not in WITHOUT_METADATA]


@functools.cache
def metadata(agent: str) -> AgentMetadata:
    return Catalogue(within_s=100).metadata(agent)


def device(
    agent: str, plugs: dict[str, str] | None = None, secret: str = "", **options: str
) -> Device:
    return Device(
        name="d",
        agent=agent,
        plugs={"n1": ""} if plugs is None else plugs,
        options=options,
        secrets={secret: FixedSecret("x")} if secret else {},
    )


def device_issues(
    agent: str, plugs: dict[str, str] | None = None, secret: str = "", **options: str
) -> dict[str, str]:
    return {
        issue.key: issue.text
        for issue in check(device(agent, plugs, secret, **options), metadata(agent))
    }


def test_metadata_of_every_installed_agent_is_parsed() -> None:
    with ThreadPoolExecutor(2) as pool:
        known = dict(zip(INSTALLED, pool.map(metadata, INSTALLED), strict=True))
    assert len(known) > 80
    for name, agent in known.items():
        assert agent.name and agent.parameters, name
        assert len({option.name for option in agent.parameters}) == len(agent.parameters), name
    assert [name for name, agent in known.items() if not agent.supports("off")] == [
        "fence_rcd_serial"
    ]


def test_secret_options_of_installed_agents_are_rejected_in_the_configuration() -> None:
    """Agent metadata does not mark secrets, so the test finds them by name and description."""
    with ThreadPoolExecutor(2) as pool:
        known = pool.map(metadata, INSTALLED)
        suspected = {
            option.name
            for agent in known
            for option in agent.parameters
            if SECRET_PATTERN.search(f"{option.name} {option.summary}")
        }
    options = "".join(f'{name} = "x"\n' for name in sorted(suspected))
    errors = parse_file(
        f"{GOOD}[fence.d]\nagent = 'fence_x'\nnodes = ['n1']\n[fence.d.options]\n{options}"
    ).errors
    refused = {error.key.rpartition(".")[2] for error in errors if "is a secret" in error.text}
    assert {"password", "snmp_priv_passwd", "community", "token"} <= refused
    assert suspected - refused == NO_SECRETS


@pytest.mark.affected
def test_metadata_has_aliases_and_choices() -> None:
    ipmi = metadata("fence_ipmilan")
    ip = ipmi.parameter("ip")
    assert ip is not None and (ip.obsoletes, ip.deprecated) == ("ipaddr", False)
    auth = ipmi.parameter("auth")
    assert auth is not None and auth.options == ("md5", "password", "none")


@pytest.mark.affected
def test_invalid_options_are_reported_with_a_remedy() -> None:
    assert device_issues("fence_ipmilan", ip="10.0.0.9", username="a", secret="password") == {}
    assert device_issues("fence_ipmilan", ipaddr="10.0.0.9", login="a", secret="passwd") == {}, (
        "deprecated option names are accepted"
    )
    issues = device_issues("fence_ipmilan", ip="10.0.0.9", usrname="a", auth="md6", delay="5")
    assert "did you mean username?" in issues["options.usrname"]
    assert "'md6' is not one of md5, password, none" in issues["options.auth"]
    assert "options.delay" in issues


def test_multi_plug_agent_requires_a_plug() -> None:
    given = {"ip": "10.0.0.9", "username": "a"}
    assert device_issues("fence_apc", {"n1": "3"}, "password", **given) == {}
    assert device_issues("fence_apc", {"n1": "3"}, "passwd", ipaddr="10.0.0.9", login="a") == {}, (
        "deprecated names satisfy required options"
    )
    assert (
        'nodes = { n1 = "3" }'
        in device_issues("fence_apc", {"n1": ""}, "password", **given)["nodes"]
    )
    assert set(device_issues("fence_apc", {"n1": "3"})) == {"options.ip", "options.username"}


def test_plug_is_rejected_for_an_agent_without_plugs() -> None:
    assert "nodes" in device_issues("fence_dummy", {"n1": "3"})


def test_agent_without_an_off_action_is_rejected() -> None:
    assert "has no action off" in device_issues("fence_rcd_serial")["agent"]


@pytest.mark.parametrize("agent", ["fence_scsi", "fence_brocade"])
def test_fabric_fencing_agent_is_rejected(agent: str) -> None:
    assert "use a device that switches its power" in device_issues(agent)["agent"]


def test_error_for_a_misspelled_agent_suggests_the_name() -> None:
    with pytest.raises(FenceAgentUnknownError, match="did you mean fence_ipmilan"):
        Catalogue().metadata("fence_ipmilam")


@pytest.mark.affected
def test_actions_of_a_real_agent(tmp_path: Path) -> None:
    """fence_dummy stores the power state in a file."""
    state = tmp_path / "state"

    async def scenario(devices: Asked) -> None:
        assert (await devices.ask("on")).ok
        status = await devices.ask("status")
        assert (status.ok, status.power, status.reason) == (True, Power.ON, "Status: ON")
        off = await devices.ask("off")
        assert (off.ok, off.reason) == (True, "Success: Powered OFF")
        status = await devices.ask("status")
        assert (status.ok, status.power, status.reason) == (True, Power.OFF, "Status: OFF")
        monitor = await devices.ask("monitor")
        assert (monitor.ok, monitor.power) == (True, Power.UNKNOWN)

    run_scenario(scenario, device("fence_dummy", status_file=str(state)))


def test_failure_of_a_real_agent_includes_its_exit_status() -> None:
    answer = once(device("fence_dummy", type="fail"))
    assert not answer.ok and answer.reason.startswith("exit status 1"), json.dumps(answer.reason)
