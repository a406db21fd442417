"""Secrets of services: how they reach commands, and that they appear nowhere else."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from hamgr.adapters.attributes.persistence import AttributeFile
from hamgr.adapters.attributes.replication import SharedAttributes
from hamgr.adapters.process.masking import masked
from hamgr.config.load import parse
from hamgr.config.specs import drivers_config
from hamgr.drivers import secrets
from hamgr.drivers.hook import HookDriver
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered
from hamgr.model.types import SECOND
from hamgr.ports import ServiceDetails
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


SECRET = "correct-horse-1"
Run = Callable[[str], Awaitable[ServiceAnswered]]
SERVICE = '[[group.crm.service]]\nname = "db"\n'
OCF = f'{GOOD}{SERVICE}driver = "ocf"\nagent = "ocf:heartbeat:mysql"\n'


def with_hook(
    directory: Path, scenario: Callable[[Run], Awaitable[None]]
) -> dict[str, dict[str, ServiceDetails]]:
    """Run a scenario with a hook that saves its secret to the file `seen` and prints it.

    Return the details of the services at the end.
    """
    hook = directory / "hook"
    hook.write_text(f'#!/bin/sh\nprintf %s "$HAMGR_SECRET_PASSWORD" | tee {directory}/seen\n')
    hook.chmod(0o755)
    config = parse(
        f'{GOOD}{SERVICE}start = "{hook}"\nstop = "{hook}"\n'
        f'secrets = {{ password = "{directory}/password" }}\n'
    ).config
    assert config is not None

    async def main() -> dict[str, dict[str, ServiceDetails]]:
        events: asyncio.Queue[Event] = asyncio.Queue()
        attributes = SharedAttributes("n1", {"n1": {}}, "boot", AttributeFile(directory))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("hamgr.adapters.process.cgroup.mount_point", lambda: None)
            manager = DriverManager(
                "n1",
                drivers_config(config),
                events.put_nowait,
                attributes,
                directory,
                directory / "run",
            )

        async def run(action: str) -> ServiceAnswered:
            manager.run(
                RunService(
                    run=1, group="crm", service="db", action=action, epoch=1, timeout=60 * SECOND
                )
            )
            while not isinstance(event := await events.get(), ServiceAnswered):
                pass
            return event

        await manager.start()
        try:
            await scenario(run)
            return manager.details()
        finally:
            await manager.close()

    return asyncio.run(main())


def write_secret(directory: Path, value: str) -> None:
    new = directory / "new"
    new.touch(mode=0o600)
    new.write_text(f"{value}\n")
    new.rename(directory / "password")


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secrets, "READ_TIMEOUT_S", 60.0)
    monkeypatch.setattr(secrets, "REFRESH_S", 0.02)


def test_hook_receives_the_secret_and_its_output_is_masked(tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        answer = await run("start")
        assert answer.ok and answer.reason and SECRET not in answer.reason
        assert (tmp_path / "seen").read_text() == SECRET

    write_secret(tmp_path, SECRET)
    with_hook(tmp_path, scenario)


def test_texts_in_the_details_are_masked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_hook = HookDriver.run

    def report_and_run(driver: HookDriver, effect: RunService) -> None:
        details = ServiceDetails(problem=SECRET, warning=SECRET, archive_error=SECRET)
        driver.report_details(("crm", "db"), details)
        run_hook(driver, effect)

    async def scenario(run: Run) -> None:
        assert (await run("start")).ok

    monkeypatch.setattr(HookDriver, "run", report_and_run)
    write_secret(tmp_path, SECRET)
    details = with_hook(tmp_path, scenario)["crm"]["db"]
    assert details.problem and details.warning and details.archive_error
    assert SECRET not in repr(details)


def test_missing_secret_prevents_a_start_until_it_appears_but_not_a_stop(tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        answer = await run("start")
        assert not answer.ok and str(tmp_path / "password") in answer.reason
        assert not (tmp_path / "seen").exists()
        assert (await run("stop")).ok
        write_secret(tmp_path, SECRET)
        while not answer.ok:
            await asyncio.sleep(0.02)
            answer = await run("start")

    with_hook(tmp_path, scenario)


def test_writable_hook_is_not_run(tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        (tmp_path / "hook").chmod(0o777)
        assert not (await run("start")).ok
        assert not (tmp_path / "seen").exists()

    write_secret(tmp_path, SECRET)
    with_hook(tmp_path, scenario)


@pytest.mark.parametrize(
    "parameter",
    [
        f'replication_passwd = "{SECRET}"',
        f'url = "https://user:{SECRET}@example.org/"',
        f'options = "username=u,password={SECRET}"',
        f'additional_parameters = "--password={SECRET}"',
    ],
)
def test_secret_among_the_parameters_is_rejected_without_being_repeated(parameter: str) -> None:
    (error,) = parse(f"{OCF}parameters = {{ {parameter} }}\n").errors
    assert "parameters" in error.key and SECRET not in error.text


def test_locations_of_secrets_are_accepted() -> None:
    text = f'{OCF}parameters = {{ ssl_key = "/etc/k" }}\nsecrets = {{ passwd = "credential:db" }}\n'
    assert parse(text).errors == ()


def test_value_in_place_of_a_location_is_rejected() -> None:
    (error,) = parse(f'{OCF}secrets = {{ passwd = "{SECRET}" }}\n').errors
    assert SECRET not in error.text


@pytest.mark.parametrize("position", range(0, 40, 3))
def test_no_part_of_a_secret_survives_in_long_output(position: int) -> None:
    text = masked("a" * position + SECRET + "x" * 5000, (SECRET,))
    assert set(text) <= set("ax*")
