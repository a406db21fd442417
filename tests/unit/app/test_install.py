"""The steps of `hamgr app install` that depend on the state of the cluster."""

from dataclasses import replace
from pathlib import Path

import pytest

from hamgr.admin.changes.configuration import ConfigClient, StateUnknown
from hamgr.app.drafts import changes as install
from hamgr.app.secrets import AppSecrets
from hamgr.control import Timeline
from hamgr.status.inputs import StatusInputs
from tests.support.dashboard.scenes import SCENES, application_document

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


def test_alerts_begin_once_the_servers_have_started(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    text, steps = application_document(), list[str]()
    secrets = AppSecrets(copies={install.ALERTS_FILE: "json://host\n"})
    draft = install.AppDraft("crm", text, install.validated(text), secrets, 1)

    def apply(_: object, old: install.AppDraft, text: str, **__: bool) -> install.AppDraft:
        config = install.validated(text)
        assert config.application("crm").is_installed
        steps.append("alerts" if config.alerts.urls_file else "servers")
        return replace(old, text=text, config=config)

    monkeypatch.setattr(install.AppChanges, "_apply", apply)
    monkeypatch.setattr(install.AppChanges, "_await", lambda *_: steps.append("served"))
    monkeypatch.setattr(install.AppChanges, "_poll", lambda *_, **__: "")
    install.AppChanges(tmp_path, 30, lambda _: None).open(draft)
    assert steps == ["servers", "served", "alerts"]
