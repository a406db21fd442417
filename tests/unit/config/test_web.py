"""Validation of the [web] table."""

import pytest

from hamgr.config.load import parse
from tests.unit.config.files import GOOD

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
