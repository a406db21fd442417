"""What the agent has its processes searched for."""

import asyncio
import fnmatch
from unittest.mock import Mock

import pytest

from hamgr.agent.startup import restarts
from hamgr.config.load import parse
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick

UNIT = 'driver = "systemd", unit = "a@1.service"'
HOOK = 'start = "/bin/up", stop = "/bin/down"'


def watched(service, keys=""):
    group = f'[group.g]\nnodes = ["n1"]\n{keys}\nservice = [{{ name = "a", {service} }}]\n'
    config = parse(f"{GOOD}\n{group}").config
    drivers = Mock(service_control_groups=lambda *_: [])
    search = restarts.PendingRestarts("n1", None, lambda: config, drivers)
    return asyncio.run(search._watched(config))["g/a"]


@pytest.mark.parametrize(
    ("service", "keys", "unit"),
    [
        (UNIT, "", "a@1.service"),
        (UNIT, 'mode = "clone"', ""),
        (UNIT, 'stop_within = "0s"', ""),
        (UNIT.replace("@1", "@stopped"), "", "a@stopped.service"),
        (HOOK, 'stop_within = "5s"', "hamgr.service"),
        (HOOK, 'stop_within = "15s"', ""),
    ],
)
def test_only_a_service_that_must_be_killed_is_confined(service, keys, unit, tmp_path, monkeypatch):
    (tmp_path / "invocation:a@1.service").symlink_to("ab12")
    monkeypatch.setattr(restarts, "_INVOCATIONS", tmp_path)
    found = watched(service, keys)
    assert (found.unit, bool(found.marks)) == (unit, bool(unit) and "stopped" not in unit)


def test_files_of_a_unit_are_watched_except_the_runtime_drop_in():
    patterns = watched(UNIT).start_files
    for file, is_watched in {
        "/etc/systemd/system/a@1.service.d/override.conf": True,
        "/lib/systemd/system/a@.service": True,
        "/etc/systemd/system/a@2.service": False,
        "/run/systemd/system/a@1.service.d/50-hamgr.conf": False,
    }.items():
        assert any(fnmatch.fnmatch(file, each) for each in patterns) is is_watched
