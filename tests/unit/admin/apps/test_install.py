"""The steps of `hamgr app install` that depend on the state of the cluster."""

from pathlib import Path

import pytest

from hamgr.admin.apps import install
from hamgr.admin.changes.configuration import ConfigClient, StateUnknown
from hamgr.control import Timeline
from hamgr.status.inputs import StatusInputs
from tests.support.dashboard.scenes import SCENES

pytestmark = pytest.mark.quick


def test_command_waits_for_an_agent_that_is_starting(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    failures = ["the agent is not running"] * 2
    ready = StatusInputs.from_agent(SCENES["app"].status(1.9e9, 30, Timeline()))

    def inputs(_: ConfigClient) -> StatusInputs:
        if failures:
            raise StateUnknown(failures.pop())
        return ready

    monkeypatch.setattr(install, "POLL_S", 0)
    monkeypatch.setattr(ConfigClient, "inputs", inputs)
    monkeypatch.setattr(install.AppChanges, "applied", lambda _: None)
    with pytest.raises(StateUnknown):
        install.AppChanges(tmp_path, -1, lambda _: None).await_leader()
    install.AppChanges(tmp_path, 30, lambda _: None).await_leader()
    assert not failures
