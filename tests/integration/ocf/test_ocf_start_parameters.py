"""A running service is monitored and stopped with the parameters that it was started with."""

from pathlib import Path

import pytest

from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.model.types import ObservedState
from tests.integration.ocf.ocf_service import GROUP, SERVICE, Service, serve, write_agent

pytestmark = pytest.mark.nightly


KEY = (GROUP, SERVICE)
THING = """
case $1 in
start) echo $OCF_RESKEY_colour >"$OCF_RESKEY_file";;
stop) rm -f "$OCF_RESKEY_file";;
monitor)
    [ "$OCF_RESKEY_colour" != none ] || exit 1
    [ -e "$OCF_RESKEY_file" ] || exit 7; echo $OCF_RESKEY_colour >"$OCF_RESKEY_file";;
esac"""


def thing(path: Path, colour: str = "red") -> ResourceAgent:
    return ResourceAgent(name="ocf:test:thing", parameters={"file": f"{path}", "colour": colour})


@pytest.mark.parametrize("restarted", [False, True], ids=["", "after a restart of the agent"])
def test_old_parameters_are_used_until_the_service_is_stopped(
    tmp_path: Path, restarted: bool
) -> None:
    """Regression: a second instance was started, and the first was never stopped."""
    root, old, new = write_agent(tmp_path, THING), tmp_path / "old", tmp_path / "new"

    async def reconfigure(service: Service) -> None:
        assert (await service.run("start")).ok
        if not restarted:
            service.configure({KEY: thing(new)})
            await check_transition(service)

    async def check_transition(service: Service) -> None:
        assert (
            await service.found() == await service.found("monitor") == (True, ObservedState.STARTED)
        )
        assert old.exists() and not new.exists()
        assert (await service.run("stop")).ok
        assert await service.found() == (True, ObservedState.STOPPED)
        assert (await service.run("start")).ok
        assert new.exists() and not old.exists()

    serve(tmp_path, thing(old), reconfigure, root)
    if restarted:
        serve(tmp_path, thing(new), check_transition, root)


def test_new_parameters_are_probed_only_once(tmp_path: Path) -> None:
    """Regression: each probe reset the score of a PostgreSQL replica, leaving no successor."""
    log = tmp_path / "log"
    root = write_agent(tmp_path, f'echo "$1 $OCF_RESKEY_CRM_meta_interval" >>{log}\n{THING}')

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(tmp_path / "new")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        known = len(log.read_text().splitlines())
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert len(log.read_text().splitlines()) == known + 1

    serve(tmp_path, thing(tmp_path / "old"), scenario, root)


def test_old_parameters_are_kept_if_the_probe_with_new_ones_fails(tmp_path: Path) -> None:
    """The state is unknown with the new parameters, so the old instance must still be stopped."""
    root, old = write_agent(tmp_path, THING), tmp_path / "old"

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(tmp_path / "new", "none")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert (await service.run("stop")).ok
        assert not old.exists()

    serve(tmp_path, thing(old), scenario, root)


def test_new_parameters_apply_if_they_find_the_service_or_it_is_stopped(tmp_path: Path) -> None:
    root, file, new = write_agent(tmp_path, THING), tmp_path / "file", tmp_path / "new"

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(file, "blue")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert file.read_text() == "blue\n"
        file.unlink()
        service.configure({KEY: thing(new)})
        assert await service.found("monitor") == (False, ObservedState.STOPPED)
        file.touch()  # belongs to another process now
        assert await service.found() == (True, ObservedState.STOPPED)

    serve(tmp_path, thing(file), scenario, root)


def test_unreadable_file_is_ignored(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "ocf").mkdir()
    (tmp_path / "ocf" / "started.json").write_text("{")

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        assert (tmp_path / "ocf" / "started.json").stat().st_mode & 0o777 == 0o600

    serve(tmp_path, thing(tmp_path / "file"), scenario, write_agent(tmp_path, THING))
    assert "started.json, which cannot be read" in caplog.text
