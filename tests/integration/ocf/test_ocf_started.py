"""What runs is found and stopped with the parameters that it was started with."""

from pathlib import Path

import pytest

from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.model.types import ObservedState
from tests.integration.ocf.ocf_service import GROUP, SERVICE, Service, serve, write_agent

pytestmark = pytest.mark.real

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
def test_what_only_its_former_parameters_find_goes_by_them_until_it_is_stopped(
    tmp_path: Path, restarted: bool
) -> None:
    """Two ran for good (bug): one was started with the new ones, and only that one stopped."""
    root, old, new = write_agent(tmp_path, THING), tmp_path / "old", tmp_path / "new"

    async def changes(service: Service) -> None:
        assert (await service.run("start")).ok
        if not restarted:
            service.configure({KEY: thing(new)})
            await goes_on(service)

    async def goes_on(service: Service) -> None:
        assert (
            await service.found() == await service.found("monitor") == (True, ObservedState.STARTED)
        )
        assert old.exists() and not new.exists()
        assert (await service.run("stop")).ok
        assert await service.found() == (True, ObservedState.STOPPED)
        assert (await service.run("start")).ok
        assert new.exists() and not old.exists()

    serve(tmp_path, thing(old), changes, root)
    if restarted:
        serve(tmp_path, thing(new), goes_on, root)


def test_it_is_looked_for_with_new_parameters_once_and_not_at_each_monitor(tmp_path: Path) -> None:
    """A replica of PostgreSQL lost its score by each such look (bug): no heir, again and again."""
    log = tmp_path / "log"
    root = write_agent(tmp_path, f'echo "$1 $OCF_RESKEY_CRM_meta_interval" >>{log}\n{THING}')

    async def then(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(tmp_path / "new")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        known = len(log.read_text().splitlines())
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert len(log.read_text().splitlines()) == known + 1

    serve(tmp_path, thing(tmp_path / "old"), then, root)


def test_parameters_with_which_the_agent_fails_take_nothing_from_what_runs(tmp_path: Path) -> None:
    """Whether it runs cannot be told with them, so what was started is still to be stopped."""
    root, old = write_agent(tmp_path, THING), tmp_path / "old"

    async def then(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(tmp_path / "new", "none")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert (await service.run("stop")).ok
        assert not old.exists()

    serve(tmp_path, thing(old), then, root)


def test_others_are_used_at_once_and_what_has_gone_is_forgotten(tmp_path: Path) -> None:
    root, file, new = write_agent(tmp_path, THING), tmp_path / "file", tmp_path / "new"

    async def then(service: Service) -> None:
        assert (await service.run("start")).ok
        service.configure({KEY: thing(file, "blue")})
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert file.read_text() == "blue\n"
        file.unlink()
        service.configure({KEY: thing(new)})
        assert await service.found("monitor") == (False, ObservedState.STOPPED)
        file.touch()  # somebody else's
        assert await service.found() == (True, ObservedState.STOPPED)

    serve(tmp_path, thing(file), then, root)


def test_a_file_that_cannot_be_read_is_left_aside(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "ocf").mkdir()
    (tmp_path / "ocf" / "started.json").write_text("{")

    async def then(service: Service) -> None:
        assert (await service.run("start")).ok
        assert (tmp_path / "ocf" / "started.json").stat().st_mode & 0o777 == 0o600

    serve(tmp_path, thing(tmp_path / "file"), then, write_agent(tmp_path, THING))
    assert "started.json is left aside" in caplog.text
