"""`hamgr app install` only installs, and `hamgr app configure` changes what is installed."""

from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from hamgr.adapters import certificates
from hamgr.app import edits, renewal
from hamgr.app.drafts import changes as install
from hamgr.app.drafts.changes import AppChanges, validated
from hamgr.app.install import InstallApp
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppSecrets, secrets_key, unseal
from hamgr.cli import app, screen
from hamgr.cli.main import EX_USAGE, main
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import INITIALIZING, RUNNING
from hamgr.config.keys import new_key
from hamgr.config.revisions import next_record
from hamgr.model.operation import Checkpoint, Operation, OperationState
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import RequestKind
from tests.unit.config.applications import CLUSTER, MINIMAL

pytestmark = pytest.mark.quick

INSTALL = "install notes.toml --address 10.0.0.100/24 --hostname crm.example.com --yes"


class Cluster:
    """Keeps the revisions that the real steps apply."""

    def __init__(self, text: str) -> None:
        self.revisions = [text]
        self.requests: list[Request] = []
        self.fails_at = ""
        """The stage at which the next installation fails."""

    def operate(self, procedure: InstallApp, **_: object) -> Mock:
        for stage in (INITIALIZING, RUNNING):
            self.revisions.append(edits.with_stage(self.revisions[-1], procedure.app, stage))
            if stage == self.fails_at:
                self.fails_at = ""
                raise SystemExit(1)
        if procedure.enables_alerts:
            self.revisions.append(edits.with_alerts(self.revisions[-1]))
        return Mock(reason="")

    def applied(self):
        return self.revisions[-1], validated(self.revisions[-1]), len(self.revisions)

    def compare(self, text: str, revision: int) -> Mock:
        assert revision == len(self.revisions)
        is_same = validated(text) == self.applied()[1]
        diff = Mock(text=text, result="same" if is_same else "differs", is_stored=is_same)
        diff.applied.record.trial = None
        return diff

    def commit(self, diff: Mock, _: object) -> None:
        self.revisions.append(diff.text)

    @property
    def app(self) -> Application:
        return validated(self.revisions[-1]).application("crm")

    @property
    def secrets(self) -> AppSecrets:
        return unseal(self.app.state.secrets, secrets_key(self.applied()[1]), "crm")


def run(command: str, status: int = 0, typed: str = "") -> Result:
    result = CliRunner().invoke(main, ["app", *command.split()], input=typed)
    assert result.exit_code == status, result.output
    return result


@pytest.fixture
def empty(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Cluster:
    monkeypatch.chdir(tmp_path)
    new_key(tmp_path / "key")
    Path("notes.toml").write_text("settings = { workers = 2 }\n" + MINIMAL)
    Path("receivers").write_text("json://user:hush@host/\n")
    cluster = Cluster(CLUSTER.replace("/etc/hamgr/cluster.key", str(tmp_path / "key")))
    monkeypatch.setattr(AppChanges, "applied", cluster.applied)
    monkeypatch.setattr(AppChanges, "_compare", cluster.compare)
    monkeypatch.setattr(AppChanges, "_commit", cluster.commit)
    monkeypatch.setattr(AppChanges, "_apply_with_restart", lambda own, d: own._apply(d, d.text))
    client = Mock()
    client.inputs().records.requests = cluster.requests
    monkeypatch.setattr(AppChanges, "_client", lambda _: client)
    monkeypatch.setattr(AppChanges, "fit", lambda _, draft: draft)
    monkeypatch.setattr(install, "announced", lambda *_: nullcontext())
    for step in ("check", "problems", "_await_groups", "_poll"):
        monkeypatch.setattr(AppChanges, step, Mock(return_value=""))
    monkeypatch.setattr(install, "AppRepository", Mock())
    monkeypatch.setattr(app, "ensure_cluster", Mock())
    monkeypatch.setattr("hamgr.cli.first_node.ensure_cluster", Mock())
    monkeypatch.setattr(app, "await_earlier", Mock())
    monkeypatch.setattr(app, "complete_operation", cluster.operate)
    return cluster


@pytest.fixture
def cluster(empty: Cluster) -> Cluster:
    run(INSTALL)
    return empty


def test_repeated_commands_change_nothing(empty):
    command = f"{INSTALL} --alerts receivers --backup /mnt/b --set response_timeout=900s"
    run(command)
    before = empty.applied()
    for again in (command, "install --yes --name crm"):
        output = run(again).output
        assert "password " in output
        assert "warning" not in output
    assert "password " not in run("configure crm").output
    assert empty.applied() == before


@pytest.mark.parametrize(
    "command",
    [
        "install notes.toml --address 10.0.0.101/24 --hostname staging.example.com",
        "install --backup /mnt/b",
        "install --alerts receivers",
        "install --set settings.workers=8",
        "adopt --address 10.0.0.101/24",
    ],
)
def test_other_options_for_an_installed_application_are_refused(cluster, monkeypatch, command):
    monkeypatch.setattr(app, "starting_point", Mock(return_value=(Mock(), {})))
    before = cluster.applied()
    message = run(f"{command} --yes", 1).stderr
    assert "hamgr app configure" in message
    assert "--name" in message
    assert cluster.applied() == before


def test_certificate_from_acme_is_stored_and_survives_a_failure(cluster, monkeypatch, tmp_path):
    issuer = certificates.authority(certificates.new_key())
    chain = certificates.issue(issuer, "crm", ["crm.example.com"]).combined
    monkeypatch.setattr(renewal.acme, "obtain", Mock(side_effect=[chain, OSError("no route")]))
    monkeypatch.setattr(renewal, "STATE_DIR", tmp_path)
    monkeypatch.setattr(renewal, "read_application", lambda _: (None, cluster.app, cluster.secrets))
    monkeypatch.setattr(
        app.jobs, "run", lambda *_: Mock(message=renewal.renew("crm", at_once=True))
    )
    run("configure --certificate acme --set acme.email=a@example.com --yes")
    files = generated_files(cluster.app, cluster.secrets)
    proxy = cluster.applied()[1].group["crm-proxy"].service[0].settings
    assert files[proxy.cert_file].text == chain
    assert files[proxy.acme_thumbprint_file].text
    run("configure --set settings.workers=8 --yes")
    assert "no route" in run("configure --renew-certificate --yes", 1).stderr
    assert cluster.secrets.certificate == chain


def test_second_application_leaves_the_first_alone(cluster):
    before = cluster.app.table
    run("install notes.toml --name shop --address 10.0.0.101/24 --yes")
    run("configure --set settings.workers=8 --yes", 1)
    run("configure shop --set settings.workers=8 --yes")
    assert cluster.app.table == before


def test_unfinished_installation_continues_with_corrected_options(empty):
    empty.fails_at = INITIALIZING
    run(INSTALL, 1)
    run("configure --yes", 1)
    run("install --set settings.workers=8 --yes")
    assert empty.app.is_installed
    assert empty.app.table.settings == {"workers": 8}


def test_installation_that_ended_in_its_last_step_turns_the_alerts_on(empty):
    empty.fails_at = RUNNING
    run(f"{INSTALL} --alerts receivers", 1)
    assert not empty.applied()[1].alerts.urls_file
    run(f"{INSTALL} --alerts receivers")
    assert empty.applied()[1].alerts.urls_file


def test_only_configure_applies_an_edited_profile(cluster):
    before = cluster.applied()
    Path("notes.toml").write_text("settings = { workers = 3 }\n" + MINIMAL)
    assert "warning" in run(INSTALL).output
    assert "notes.toml" in run("configure", 1).output
    assert cluster.applied() == before
    run("configure --yes")
    assert cluster.app.settings["workers"] == 3


def test_difference_is_shown_and_applied_only_after_consent(cluster, monkeypatch):
    before = cluster.applied()
    command = "configure --hostname new.example.com --alerts receivers"
    run(command, 1)
    monkeypatch.setattr(screen, "is_interactive", lambda: True)
    output = run(command, 1, "n\n").output
    for part in ("crm.example.com", "new.example.com", "ca.pem", "alerts"):
        assert part in output
    assert "hush" not in output
    assert cluster.applied() == before
    run(command, 0, "y\n")
    assert cluster.app.hostname == "new.example.com"
    assert cluster.applied()[1].alerts.urls_file


def test_added_backups_restart_the_database(cluster, monkeypatch):
    restart = Mock()
    monkeypatch.setattr(AppChanges, "_restart_database", restart)
    output = run("configure --backup /mnt/b --yes").output
    assert cluster.app.backup.repository == "/mnt/b"
    assert cluster.secrets.value("backup") not in output
    restart.assert_called_once()


def test_renewal_changes_only_the_certificate(cluster):
    before = cluster.secrets
    Path("notes.toml").write_text("settings = { workers = 3 }\n" + MINIMAL)
    run("configure --renew-certificate --backup /mnt/b --yes", EX_USAGE)
    run("configure --renew-certificate --yes")
    assert cluster.secrets.certificate != before.certificate
    assert cluster.secrets.authority == before.authority
    assert cluster.app.settings["workers"] == 2


@pytest.mark.parametrize("option", ["", "--renew-certificate"])
def test_new_certificate_does_not_need_the_former_key_file(cluster, option):
    authority = certificates.authority(certificates.new_key())
    issued = certificates.issue(authority, "crm", ["crm.example.com"], timedelta(days=9))
    Path("chain.pem").write_text(issued.certificate)
    Path("key.pem").write_text(issued.key)
    Path("both.pem").write_text(issued.combined)
    run(f"configure {option} --certificate chain.pem --certificate-key key.pem --yes")
    Path("key.pem").unlink()
    run(f"configure {option} --certificate both.pem --yes")
    assert issued.certificate in cluster.secrets.certificate


@pytest.mark.parametrize("option", ["", "--yes"])
def test_running_operation_is_reported_before_any_question_or_step(cluster, option):
    operation = Operation(name="app restore", checkpoint=Checkpoint(state=OperationState.RUNNING))
    cluster.requests.append(Request(id="1", kind=RequestKind.OPERATION, operation=operation))
    result = run(f"configure --set settings.workers=8 {option}", 1)
    assert "app restore" in result.stderr
    assert not result.stdout


def test_only_a_change_that_the_servers_read_restarts_them(cluster, monkeypatch):
    restart = Mock()
    monkeypatch.setattr(AppChanges, "_apply_with_restart", restart)
    monkeypatch.setattr(AppChanges, "_restart_database", Mock())
    run("configure --backup /mnt/b --alerts receivers --yes")
    restart.assert_not_called()
    Path("notes.toml").write_text('environment.MODE = "new"\n' + MINIMAL)
    run("configure --yes")
    restart.assert_called_once()


def test_undo_reverses_one_change_at_a_time_and_keeps_the_others(empty, monkeypatch):
    def record(_):
        found = ConfigRecord(revision=1, document=empty.revisions[0])
        for text in empty.revisions[1:]:
            found = next_record(found, text, "", "me")
        return found

    def settings():
        files = generated_files(empty.app, empty.secrets)
        return {path: file for path, file in files.items() if file.needs_restart}

    monkeypatch.setattr(app, "applied_record", record)
    profile = 'templates.rc = "{{options}}\\n"\noptions = { format = "python", file = "rc" }\n'
    profile += MINIMAL
    Path("notes.toml").write_text(profile)
    Path("code").write_text("WRONG = 1")
    run(INSTALL)
    first = settings()
    run("configure --set options.A=1 --secret-option B --yes", typed="right")
    second = settings()
    Path("notes.toml").write_text(f'environment.MODE = "wrong"\n{profile}')
    run("configure --unset options.A --secret-option B --options-file code --yes", typed="wrong")
    run("configure --restrict /admin=10.0.0.0/24 --alerts receivers --yes")
    text, config, _ = empty.applied()
    with monkeypatch.context() as patch:  # Replace only the key, so that the files can be compared.
        patch.setattr(edits, "rotated", lambda app, secrets, **_: secrets)
        empty.revisions.append(edits.with_rotated_secrets(text, "crm", secrets_key(config), "id"))
    for expected in (second, first):
        assert settings() != expected
        assert "right" not in run("configure --undo --yes").output
        assert settings() == expected
        assert empty.app.table.restrict and empty.secrets.copies
    run("configure --undo --yes", 1)
    run("configure --undo --set options.A=1", EX_USAGE)
