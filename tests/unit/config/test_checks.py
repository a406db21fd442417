"""Validation of health checks and of `after_vips`, and what the engine learns about them."""

import pytest
import tomlkit

from hamgr.config.load import cluster_spec, digest, parse, to_tables
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


TRACKING = GOOD.replace("stop_within", 'track_checks = ["web"]\nstop_within')


def error_keys(text: str) -> list[str]:
    return [error.key for error in parse(text).errors]


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ("", ""),
        ('tcp = "db:1"\nping = "10.0.0.1"', ""),
        ('tcp = "127.0.0.1"', ".tcp"),
        ('tcp = "db:1"\nbody = "ok"', ".body"),
        ('http = "127.0.0.1/health"', ".http"),
        ('http = "http://user:secret@db/"', ".http"),
        ('http = "http://db:port/"', ".http"),
        ('http = "http://db/"\nbody = "("', ".body"),
        ('http = "http://db/"\nstatus = [2]', ".status"),
        ('http = "http://db/"\nca_file = "/ca.pem"', ".ca_file"),
        ('ping = "gateway"', ".ping"),
        ('ping = "fe80::1"', ".ping"),
        ('arp = "10.0.0.1"', ".arp"),
        ('tcp = "db:1"\nfall = 0', ".fall"),
        ('tcp = "db:1"\ninterval = "1ms"', ".interval"),
    ],
)
def test_an_invalid_check_is_one_error(keys: str, key: str) -> None:
    assert error_keys(f"{TRACKING}[check.web]\n{keys}\n") == [f"check.web{key}"]


def test_an_unknown_check_is_an_error() -> None:
    assert error_keys(TRACKING) == ["group.crm.track_checks"]
    assert len(error_keys(f'{GOOD}ready_checks = ["web"]\n')) == 1


@pytest.mark.parametrize(
    ("agent", "parameter", "is_rejected"),
    [("IPsrcaddr", "ipaddress", True), ("Route", "source", True), ("Route", "gateway", False)],
)
def test_agents_that_set_a_source_address_are_referred_to_routes(
    agent: str, parameter: str, is_rejected: bool
) -> None:
    service = (
        f'[[group.crm.service]]\nname = "b"\ndriver = "ocf"\nagent = "ocf:heartbeat:{agent}"\n'
        f'after_vips = true\nparameters = {{ {parameter} = "10.0.0.100" }}\n'
    )
    errors = parse(GOOD + service).errors
    assert ["routes = " in str(error) for error in errors] == [True] * is_rejected


def test_a_service_cannot_precede_the_vips_after_one_that_follows_them() -> None:
    second = '[[group.crm.service]]\nname = "b"\nstart = "/bin/true"\nstop = "/bin/true"\n'
    assert len(error_keys(f"{GOOD}after_vips = true\n{second}")) == 1
    assert error_keys(f"{GOOD}{second}after_vips = true\n") == []


def test_checks_reach_the_engine_and_survive_config_show() -> None:
    text = TRACKING.replace("stop_within", 'track_gateway = "fe80::1%eth0"\nstop_within')
    config = parse(f'{text}[check.web]\ntcp = "[::1]:80"\nweight = -5\n').config
    assert config is not None
    checks = cluster_spec(config).groups[0].checks
    assert [(check.weight, check.tests_network) for check in checks] == [(-5, False), (0, True)]
    shown = parse(tomlkit.dumps(to_tables(config, defaults=True)))
    assert shown.config is not None, shown.errors
    assert digest(shown.config) == digest(config)
