"""The driver replaces a database's worker without a failure of the service (rule 12.23)."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.runtime.driver import ReplicatedDriver
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceScored
from hamgr.model.types import SECOND, ServiceAction
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick

KEY = ("crm", "db")
CONFIG = """
[cluster]
name = "test"
zookeeper = ["127.0.0.1:2181"]
key_file = "/etc/hamgr/cluster.key"
[node]
n1.addresses = ["127.0.0.11"]
n2.addresses = ["127.0.0.12"]
n3.addresses = ["127.0.0.13"]
[group.crm]
nodes = ["n1", "n2", "n3"]
service = [{ name = "db", driver = "postgresql", promotable = true }]
"""


@asynccontextmanager
async def running(handler="tests.support.worker_handler:Primary"):
    events = []
    driver = PostgresqlDriver(driver_context(events.append))
    driver.handler = handler
    driver.configure(service_configs(parse(CONFIG).config))

    async def act(action, timeout_s=60.0):
        names = {"group": "crm", "service": "db", "action": ServiceAction(action)}
        effect = RunService(run=1, epoch=1, active=True, timeout=int(timeout_s * SECOND), **names)
        return await driver._act(driver.services[KEY], effect, timeout_s)

    try:
        yield driver, act, events
    finally:
        await driver.close()


async def new_worker(driver, former=0):
    """Wait until another worker has been set up, and return its process ID."""
    async with asyncio.timeout(30):
        while not (status := driver._statuses.get(KEY)) or status.progress == former:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return status.progress


def test_worker_that_misses_a_request_is_set_up_all_the_same():
    async def main():
        async with running() as (driver, act, _):
            assert not (await act("demote", 0.001)).ok
            await new_worker(driver)

    asyncio.run(main())


def test_new_worker_of_a_primary_fails_no_monitor_and_lowers_no_score(monkeypatch):
    monkeypatch.setattr("hamgr.drivers.units.processes.members", lambda cgroup: [1])

    async def main():
        async with running() as (driver, act, events):
            assert (await act("monitor")).ok
            events.clear()
            os.kill(pid := await new_worker(driver), signal.SIGKILL)
            assert (await act("monitor")).ok
            await new_worker(driver, pid)
            assert (await act("monitor")).ok
            assert {each.score for each in events if isinstance(each, ServiceScored)} == {100}

    asyncio.run(main())


@pytest.mark.parametrize("processes", [[1], []])
def test_without_a_worker_only_the_exit_of_the_server_is_a_failure(monkeypatch, processes):
    monkeypatch.setattr("hamgr.drivers.units.processes.members", lambda cgroup: processes)

    async def main():
        async with running("tests.support.missing:Handler") as (driver, act, _):
            assert (await act("monitor")).ok is bool(processes)
            assert driver.details[KEY].problem
            assert (await act("prepare")).ok

    asyncio.run(main())


@pytest.mark.parametrize("exists", [True, False])
def test_worker_gets_a_new_backup_table_only_after_its_key_was_read(exists, tmp_path, monkeypatch):
    monkeypatch.setattr(ReplicatedDriver, "start", AsyncMock())
    key = tmp_path / "backup.key"
    if exists:
        key.touch(0o600)
        key.write_text("secret")
    table = f'backup = {{ repository = "/mnt/backups", encryption_key_file = "{key}" }}'
    config = parse(CONFIG.replace("promotable", f"{table}, promotable")).config

    async def main():
        async with running() as (driver, _, _):
            await driver.start()
            driver.configure(service_configs(config))
            early = driver._configuration(driver.services[KEY], may_pause=True)
            assert not early.settings.get("backup")
            await driver.start()
            assert driver._configuration(driver.services[KEY], may_pause=True).settings["backup"]

    asyncio.run(main())
