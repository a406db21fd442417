"""The default of `stop_within`."""

import pytest

from hamgr.config.diff import merge_configs
from hamgr.config.load import cluster_spec
from hamgr.config.schema import Config
from hamgr.engine.cleanup import kill_delay
from hamgr.model.timing import watchdog_reset_time
from hamgr.model.types import SECOND
from tests.unit.config.files import GOOD, reading

pytestmark = pytest.mark.quick


EXPLICIT = 'stop_within = "0s"\n'
OMITTED = (EXPLICIT, "")
SERVICE = GOOD[GOOD.index("[[group.crm.service]]") :]
SECOND_SERVICE = (
    SERVICE,
    SERVICE + '[[group.crm.service]]\nname = "b"\nstart = "/a"\nstop = "/b"\nstop_timeout = "7s"\n',
)


def config(*changes: tuple[str, str]) -> Config:
    result = reading(*changes)
    assert result.config is not None, result.errors
    return result.config


def limit(config: Config) -> int:
    return cluster_spec(config).groups[0].stop_within


def test_default_lets_every_service_use_its_timeouts_before_it_is_killed() -> None:
    assert 37 * SECOND <= kill_delay(limit(config(OMITTED, SECOND_SERVICE))) < 38 * SECOND


def test_default_leaves_time_for_a_watchdog_reset() -> None:
    watchdog = ("[address]", '[watchdog]\ndevice = "/dev/watchdog"\n[address]')
    assert limit(config(OMITTED, watchdog)) == 30 * SECOND + watchdog_reset_time(10 * SECOND)


@pytest.mark.parametrize("changes", [[], [OMITTED, (SERVICE, "")]], ids=["explicit", "only VIPs"])
def test_successor_does_not_wait(changes: list[tuple[str, str]]) -> None:
    assert limit(config(*changes)) == 0


def test_removed_service_is_killed_before_the_successor_stops_waiting() -> None:
    new = config(OMITTED)
    assert limit(merge_configs(new, config(OMITTED, SECOND_SERVICE))) == limit(new)
