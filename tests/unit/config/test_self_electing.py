"""Tests the configuration of the `mysql` and `mongodb` drivers."""

from pathlib import Path

import pytest

from hamgr.config.load import parse

pytestmark = pytest.mark.quick


EXAMPLES = Path(__file__).parents[3] / "etc/examples"
SECRETS = 'secrets = { password = "/etc/hamgr/DRIVER.password" }'
REPLICA = '\n[[group.crm.service]]\nname = "pg"\ndriver = "postgresql"\npromotable = true\n'


def error_keys(driver: str, old: str, new: str) -> list[str]:
    text = (
        (EXAMPLES / f"{driver}.toml").read_text().replace(f"{driver}.password", "DRIVER.password")
    )
    assert old in text
    return [error.key.rpartition(".")[2] for error in parse(text.replace(old, new)).errors]


@pytest.mark.parametrize("driver", ["mysql", "mongodb"])
@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        (SECRETS, "", "secrets"),
        ("promotable = true", "", "promotable"),
        (SECRETS, f"{SECRETS}\nafter_vips = true", "after_vips"),
        (SECRETS, f'{SECRETS}\nuser = "root"', "user"),
        (SECRETS, f'{SECRETS}\ndata_directory = "data"', "data_directory"),
        (SECRETS, f"{SECRETS}\nparameters = {{ port = 1 }}", "port"),
        (SECRETS, SECRETS + REPLICA, "promotable"),
    ],
)
def test_rejects_what_would_not_work(driver, old, new, key):
    assert error_keys(driver, old, new) == [key]


def test_multi_primary_needs_a_clone_group():
    assert error_keys("mysql", "promotable = true", "multi_primary = true") == ["multi_primary"]
