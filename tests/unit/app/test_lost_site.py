"""What a new cluster takes from the configuration of a lost site."""

import ssl
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from socket import create_connection
from threading import Thread
from unittest.mock import MagicMock, Mock

import pytest
from msgspec import structs

from hamgr.adapters import certificates
from hamgr.app.drafts import lost_site
from hamgr.app.drafts.changes import ALERTS_FILE, validated
from hamgr.app.drafts.root_access import carried_items
from hamgr.app.edits import with_rotated_secrets, with_sealed_key
from hamgr.app.node.repository import database_key
from hamgr.app.rotate import RotateSecrets
from hamgr.app.secrets import AppError, AppSecrets, rotated, seal, secrets_key, unseal
from hamgr.cli import lost_site as command
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import REMOVED, RUNNING, StoredApp
from tests.support.lost_sites import PASSPHRASE, ROOT_JOB, draft, site
from tests.unit.config.applications import shipped_app

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_site, "secrets_key", lambda _: bytes(32))
    monkeypatch.setattr(lost_site, "sealed_key", lambda *_: "sealed")


def test_the_application_returns_without_what_only_the_old_machines_had() -> None:
    lost = site(
        '[fence.pdu]\ncommand = "/bin/true"\nnodes = ["n1", "n2", "n3"]\n'
        '[group.crm-db]\nfencing = "required"\nprefer = { n1 = 10 }\npriority = 7\n'
        f'[alerts]\nurls_file = "{ALERTS_FILE}"\n'
    )
    found = draft(lost, address="10.0.0.200/24")
    config = validated(found.at_stage(RUNNING))
    assert not config.fence and lost.omitted(["m1"]) == ["fence.pdu"]
    database = config.group["crm-db"]
    assert (database.nodes, database.priority) == (("m1", "m2", "m3"), 7)
    backup = database.service[0].settings.backup
    assert (backup.repository, backup.retention_days) == ("/new/database", 30)
    assert found.secrets.copies[backup.encryption_key_file].strip() == database_key(PASSPHRASE)
    assert found.secrets.seed == lost.saved.secrets.seed and ALERTS_FILE in found.secrets.copies
    assert "shared_buffers" not in database.service[0].settings.parameters
    assert "/old.key" not in found.secrets.copies
    assert found.app.vip == "10.0.0.200" and found.app.is_recovering


def test_a_repetition_restores_only_while_users_cannot_have_written() -> None:
    first = draft(lost := site())
    assert not draft(lost, first.at_stage("initializing")).app.is_installed
    again = draft(lost, finished := first.at_stage(RUNNING))
    assert again.app.is_installed and not again.app.is_recovering and again.text == finished
    with pytest.raises(AppError):
        draft(site(), finished)


def test_an_adopted_database_keeps_its_names_but_not_the_old_server() -> None:
    found = draft(site(node="n1", product="postgresql", port=5432, database="a", user="b")).app
    assert (found.database_name, found.database_user, found.old_server) == ("a", "b", "")
    assert found.database_port != 5432


def test_an_adopted_database_keeps_its_settings() -> None:
    names = {"node": "n1", "product": "postgresql", "port": 5432, "database": "a", "user": "b"}
    lost = site(**names, parameters={"work_mem": "77MB"}, max_connections=900, uses_sessions=True)
    config = validated(draft(lost).at_stage(RUNNING))
    parameters = config.group["crm-db"].service[0].settings.parameters
    assert parameters["work_mem"] == "77MB"
    assert parameters["max_connections"] >= 900
    assert config.application("crm").adoption.uses_sessions
    assert any("77MB" in line for line in carried_items(lost))


def test_planted_jobs_and_files_are_listed() -> None:
    lost = site(ROOT_JOB)
    lost.saved.files["/etc/cron.d/one"] = ""
    lost.saved.secrets.copies["/etc/cron.d/two\x1b[2K"] = ""
    listed = " ".join(carried_items(lost))
    assert all(each in listed for each in ("/run/canary", "cron.d/one", "cron.d/two", "/bin/serve"))
    assert listed.isprintable() and PASSPHRASE not in listed


def test_users_are_admitted_only_with_new_keys() -> None:
    old = draft(site()).secrets
    lost = replace(site(), next_repository="/next")
    lost = replace(lost, saved=structs.replace(lost.saved, secrets=old))
    found = draft(lost)
    new = found.secrets
    for stage, is_exposed in (("initializing", True), (RUNNING, False)):
        config = validated(found.at_stage(stage))
        own = config.application("crm").backup
        database = config.group["crm-db"].service[0].settings.backup
        passphrase = new.copies[own.encryption_key_file].strip()
        assert (passphrase == PASSPHRASE) is is_exposed
        assert own.repository == ("/new" if is_exposed else "/next")
        assert new.copies[database.encryption_key_file].strip() == database_key(passphrase)
    assert new.authority_key not in ("", old.authority_key)
    assert new.value("database.password") != old.value("database.password")
    assert draft(lost, found.at_stage("initializing")).secrets == new
    with pytest.raises(AppError):
        draft(replace(lost, next_repository=""), found.text)


def test_administrator_gets_a_new_password_unless_the_operator_keeps_all() -> None:
    keeping = replace(site(), next_repository="/next")
    revoking = replace(keeping, revokes_passwords=True)
    stolen = keeping.saved.secrets.value("admin.password")
    first = draft(revoking)
    unfinished = first.at_stage("initializing")
    assert first.secrets.value("admin.password") != stolen
    assert draft(revoking, unfinished).secrets == first.secrets
    assert draft(keeping, unfinished).secrets.value("admin.password") == stolen


def test_profile_that_cannot_revoke_passwords_needs_consent() -> None:
    site().require_revocable()
    with pytest.raises(AppError, match="--keep-passwords"):
        replace(site(), revokes_passwords=True).require_revocable()


def test_exposed_s3_key_is_refused() -> None:
    lost = site()
    lost.require_new_access()
    lost.saved.secrets.copies["/old.secret"] = "hush\n"
    access = {**lost.access, "s3_secret_file": "/secret"}
    with pytest.raises(AppError):
        replace(lost, access=access, texts={"/secret": "hush"}).require_new_access()


def test_rehearsal_takes_no_address_job_or_receiver() -> None:
    lost = site(f'{ROOT_JOB}[alerts]\nurls_file = "{ALERTS_FILE}"\n')
    found = draft(replace(lost, is_rehearsal=True))
    assert not (found.app.vip or found.enables_alerts or "canary" in found.text)


def test_rotation_keeps_what_encrypts_data() -> None:
    app = shipped_app("creme", {})
    old = AppSecrets(values={"secret.queue": "adopted", "reporting.password": "own"})
    new = rotated(app, old, keeps_accounts=True)
    names = (*app.secret_names, "backup", "backup.identity", "reporting.password")
    changed = {name for name in names if new.value(name) != old.value(name)}
    assert changed == {"secret.queue", "database.password", "reporting.password"}


@pytest.fixture
def rotate(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("hamgr.app.secrets.cluster_keys", lambda _: (b"n" * 32,))
    return lambda text, run: with_rotated_secrets(text, "crm", secrets_key(validated(text)), run)


def test_repeated_step_rotates_once(rotate) -> None:
    first = rotate(with_sealed_key(draft(site()).text, bytes(32)), "one")
    assert with_sealed_key(first, secrets_key(validated(first))) == first
    assert rotate(first, "one") == first
    assert rotate(first, "two") != first


def test_removed_node_cannot_read_rotated_secrets(rotate) -> None:
    former_key, other, found = bytes(32), AppSecrets(), draft(site())
    stored = found.config.stored
    stored.app["shop"] = StoredApp(stage=REMOVED, secrets=seal(other, former_key, "shop"))
    config = validated(rotate(with_sealed_key(with_stored(found.text, stored), former_key), "one"))
    with pytest.raises(AppError):
        unseal(config.stored.app["crm"].secrets, former_key, "crm")
    assert unseal(config.stored.app["shop"].secrets, secrets_key(config), "shop") == other


def test_the_key_of_the_secrets_does_not_follow_from_the_backup(monkeypatch) -> None:
    monkeypatch.setattr(lost_site, "secrets_key", secrets_key)
    monkeypatch.setattr(lost_site, "sealed_key", lambda _, key: key.hex())
    lost = replace(site(), next_repository="/next")
    assert draft(lost).config.stored.key != draft(lost).config.stored.key


@pytest.mark.parametrize("place", ["", "/next"])
def test_passwords_in_the_working_copy_are_replaced(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = replace(site(), next_repository=place, revokes_passwords=bool(place))
    found = draft(lost)
    calls = MagicMock()
    calls.examine_site.return_value = lost
    calls.with_new_repository.return_value = found
    calls.AppRecovery.return_value = Mock(recovery_draft=lambda *_: found, fit=lambda _: found)
    for name in (
        *("examine_site", "with_new_repository", "AppRecovery", "app_changes", "await_earlier"),
        *("complete_installation", "complete_operation", "obtain_certificate", "summary"),
        "show_restored_data",
    ):
        monkeypatch.setattr(command, name, getattr(calls, name))
    monkeypatch.setattr(lost_site, "write_file", Mock())
    command.recover_site({}, lambda _: True, command.RecoveryOptions())
    recovery, *later = (
        each.args[-1] for each in calls.method_calls if each[0].startswith("complete_")
    )
    assert recovery.follows_break_in == calls.show_restored_data.called == bool(place)
    assert recovery.revokes_passwords == bool(place)
    assert later == ([RotateSecrets("crm")] if place else [])


def new_certificate(host: str = "") -> str:
    authority = certificates.authority(certificates.derive_key(bytes(32)))
    host = host or site().config.application("crm").hostname
    return certificates.issue(authority, "crm", [host], timedelta(days=1)).combined


@pytest.fixture
def served(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    """Lead all connections to an HTTPS server on loopback, and yield its certificate."""

    class Healthy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    (pem := tmp_path / "pem").write_text(new_certificate(getattr(request, "param", "")))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    with HTTPServer(("127.0.0.1", 0), Healthy) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        address = server.socket.getsockname()
        for name in ("ssl.create_connection", "socket.create_connection"):
            monkeypatch.setattr(name, lambda *_, **__: create_connection(address))
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield pem.read_text()
        server.shutdown()


def is_refused(certificate: str) -> bool:
    lost = site()
    saved = structs.replace(lost.saved, secrets=AppSecrets(certificate=certificate))
    with suppress(AppError):
        replace(lost, saved=saved).require_not_serving()
        return False
    return True


def test_old_site_prevents_the_recovery_even_after_a_renewal(served: str) -> None:
    assert is_refused(served)
    assert is_refused(new_certificate())


@pytest.mark.parametrize("served", ["unrelated.test"], indirect=True)
def test_another_server_at_the_old_address_is_ignored(served: str) -> None:
    assert not is_refused(new_certificate())


def test_unreachable_site_needs_the_operators_statement(monkeypatch: pytest.MonkeyPatch) -> None:
    lost = site()
    monkeypatch.setattr(command, "APPLIED", "/nonexistent")
    monkeypatch.setattr(command, "_credentials", lambda _: (lost.access, lost.texts))
    monkeypatch.setattr(command.LostSite, "read", lambda *_: lost)
    monkeypatch.setattr(command, "require_unused", Mock())
    with pytest.raises(AppError, match="--old-site-down"):
        command.examine_site({}, command.RecoveryOptions())
    assert command.examine_site({}, command.RecoveryOptions(old_site_down=True)) == lost
