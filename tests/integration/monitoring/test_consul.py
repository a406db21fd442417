"""The registration with one real Consul agent that requires a token."""

import secrets
from pathlib import Path

import pytest

from hamgr.config.monitoring import ConsulSettings
from hamgr.web.monitoring.consul import ConsulRegistrar
from hamgr.web.monitoring.roles import Role
from hamgr.web.monitoring.source import AgentSource
from tests.integration.field.support import wait_until
from tests.integration.monitoring import servers

pytestmark = pytest.mark.nightly


LOCAL = "127.0.0.1"


def test_service_follows_the_role_and_returns_after_consul_lost_it(tmp_path: Path) -> None:
    token = secrets.token_hex(16)
    (tmp_path / "token").write_text(f"{token}\n")
    tokens = f'tokens {{ master = "{token}", agent = "{token}" }}'
    acl = f'acl {{ enabled = true, default_policy = "deny", {tokens} }}'
    command = [*servers.consul_command(tmp_path, "n1", LOCAL, LOCAL), f"-hcl={acl}"]
    url = f"http://{LOCAL}:{servers.CONSUL}"
    settings = ConsulSettings(url=url, token_file=str(tmp_path / "token"), ports={"a.b": 5432})
    registrar = ConsulRegistrar(settings, "crm", AgentSource(tmp_path))

    def publishes(role: str, *expected: tuple[list[str], int]) -> bool:
        error = registrar.update([Role(group="a.b", node="n1", role=role)] if role else [])
        path = f"/v1/health/service/a-b?passing&token={token}"
        found = [each["Service"] for each in servers.call(servers.CONSUL, path) or ()]
        return not error and [(each["Tags"], each["Port"]) for each in found] == list(expected)

    with servers.private_network():
        assert not publishes("primary")
        with servers.running(command, tmp_path / "consul.log"):
            wait_until(lambda: publishes("primary", (["primary"], 5432)), "the primary")
            anonymous = ConsulRegistrar(ConsulSettings(url=url), "crm", AgentSource(tmp_path))
            assert "403" in anonymous.update([Role(group="c", node="n1", role="primary")])
            wait_until(lambda: publishes("none"), "no passing service")
            wait_until(lambda: publishes("replica", (["replica"], 5432)), "the replica")
            path = f"/v1/agent/service/deregister/hamgr:crm:a.b?token={token}"
            servers.call(servers.CONSUL, path, method="PUT")
            assert not publishes("replica", (["replica"], 5432))
            wait_until(lambda: publishes("replica", (["replica"], 5432)), "the replica again")
            wait_until(lambda: publishes(""), "the removal")
