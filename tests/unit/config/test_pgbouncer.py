"""The keys of the driver pgbouncer, and the moves in which poolers and proxies take part."""

from pathlib import Path

import pytest

from hamgr.config.load import parse
from hamgr.config.specs import group_specs

pytestmark = pytest.mark.quick


EXAMPLES = Path(__file__).parents[2] / "integration/handwritten"
TEXT = (EXAMPLES / "crm.toml").read_text()
KEY = 'database_group = "crm"'


def quiesced(text):
    result = parse(text)
    assert result.errors == ()
    return {each.name for each in group_specs(result.config) if each.quiesce_timeout}


def test_pooler_takes_part_in_the_moves_of_its_database():
    assert quiesced(TEXT) == {"crm", "web"}


@pytest.mark.parametrize(
    "keys, is_drained",
    [
        ('listen = "0.0.0.0:80"', True),
        ('listen = "127.0.0.1:80"', False),
        ('listen = "0.0.0.0:80"\nvip_drain_timeout = "0s"', False),
        ('listen = "0.0.0.0:80"\nprotocol = "tcp"', False),
        ('listen = "0.0.0.0:80"\nprotocol = "tcp"\nvip_drain_timeout = "1s"', True),
    ],
)
def test_proxy_drains_the_vips_on_which_it_listens(keys, is_drained):
    text = TEXT.replace('listen = "0.0.0.0:80"', keys)
    assert ("web" in quiesced(text)) == is_drained


@pytest.mark.parametrize(
    "line",
    [
        'listen = "localhost"',
        'listen = "0.0.0.0:6432"',
        'listen = "127.0.0.1:5432"',
        'listen = "127.0.0.1:432"',
        'user = "root"',
        "pool_size = 0",
        'session_databases = ["a = host=b"]',
        'session_databases = ["pgbouncer"]',
        'pause_timeout = "1s"',
        'drain_timeout = "1h"',
        'key_file = "/etc/key"',
        'server_ca_file = "ca.pem"',
        'parameters.auth_type = "trust"',
        'parameters.AUTH_TYPE = "trust"',
        'parameters.verbose = "1\\nauth_type = trust"',
    ],
)
def test_error_names_its_key(line):
    [error] = parse(TEXT.replace(KEY, f"{KEY}\n{line}")).errors
    assert error.key.endswith(line.split()[0])


@pytest.mark.parametrize(
    "old, new, key",
    [
        (KEY, 'database_group = "none"', "database_group"),
        (KEY, 'database_group = ""', "database_group"),
        (KEY, 'database_group = "tryton"', "database_group"),
        ("secrets =", "# secrets =", "secrets"),
    ],
)
def test_pooler_needs_a_database_and_a_role(old, new, key):
    [error] = parse(TEXT.replace(old, new, 1)).errors
    assert error.key.endswith(key)
