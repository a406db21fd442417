"""Validation of the [web] table."""

import pytest

from hamgr.config.load import parse
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


TLS = 'cert_file = "/c"\nkey_file = "/k"\n'


@pytest.mark.parametrize(
    ("table", "rejected"),
    [
        ('listen = "[::]:443"\nprobe_listen = "0.0.0.0:80"', []),
        ('token_file = "/t"', []),
        (f'listen = "0.0.0.0:443"\n{TLS}token_file = "/t"', []),
        ('listen = "0.0.0.0:80"\ntoken_file = "/t"', ["web.token_file"]),
        ('listen = "localhost:80"', ["web.listen"]),
        ('listen = "::1:80"', ["web.listen"]),
        ('listen = "127.0.0.1:0"', ["web.listen"]),
        ('probe_listen = "0.0.0.0:7411"', ["web.probe_listen"]),
        ('cert_file = "/c"', ["web.key_file"]),
        ("retention_days = 0", ["web.retention_days"]),
    ],
)
def test_rejected_keys(table: str, rejected: list[str]) -> None:
    assert [error.key for error in parse(f"{GOOD}[web]\n{table}\n").errors] == rejected


@pytest.mark.parametrize(
    ("tables", "rejected"),
    [
        ('[consul]\nurl = "https://consul.example:8501"\n[datadog]\naddress = "/run/dsd.sock"', []),
        ('[alerts]\ncommand = "/bin/page ops"\n[log]\necs_address = "[::1]:7413"', []),
        ('[consul]\nurl = "127.0.0.1:8500"', ["consul.url"]),
        ('[consul]\nurl = "http://a:secret@host"', ["consul.url"]),
        ('[consul]\nports = { other = 80 }\nttl = "1s"', ["consul.ports.other", "consul.ttl"]),
        ('[datadog]\naddress = "localhost"', ["datadog.address"]),
        ('[log]\necs_address = "logs.example:514"', ["log.ecs_address"]),
    ],
)
def test_rejected_keys_of_integrations(tables: str, rejected: list[str]) -> None:
    assert [error.key for error in parse(f"{GOOD}{tables}\n").errors] == rejected


@pytest.mark.parametrize(
    ("keys", "rejected"),
    [
        (TLS, ["web.listen"]),
        ("anonymous = true", []),
        (f'{TLS}password_file = "/p"', []),
        ('password_file = "/p"', ["web.password_file"]),
        (f'{TLS}password_file = "/p"\nanonymous = true', ["web.anonymous"]),
    ],
)
def test_new_dashboard_on_the_network_needs_a_password(keys: str, rejected: list[str]) -> None:
    proposal = parse(f'{GOOD}[web]\nlisten = "[::]:443"\n{keys}\n').as_proposal()
    assert [error.key for error in proposal.errors] == rejected


@pytest.mark.parametrize(("name", "is_refused"), [("web/token", True), ("web.token", False)])
def test_token_that_the_web_process_can_read_is_refused(name: str, is_refused: bool) -> None:
    result = parse(f'{GOOD}[web]\ntoken_file = "/etc/hamgr/{name}"\n')
    assert bool(result.refusals) == is_refused
