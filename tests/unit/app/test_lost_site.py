"""What a new cluster takes from the configuration of a lost site."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from hamgr.app.drafts import lost_site
from hamgr.app.drafts.changes import ALERTS_FILE, AppDraft, validated
from hamgr.app.drafts.lost_site import AppRecovery, LostSite
from hamgr.app.node.repository import SavedConfiguration, database_key
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import RUNNING, StoredAdoption, StoredSize
from hamgr.config.load import parse
from tests.unit.config.applications import CLUSTER, TABLE, stored_text

pytestmark = pytest.mark.quick

PASSPHRASE = "a passphrase of sufficient length"
BACKUP = 'backup = { repository = "/old", encryption_key_file = "/old.key", retention = "30d" }\n'
NEW = CLUSTER.replace("n1", "m1").replace("n2", "m2").replace("n3", "m3")


def site(tables: str = "", **adoption: Any) -> LostSite:
    text = stored_text(TABLE + BACKUP + tables)
    stored = parse(stored_text(TABLE)).config.stored  # type: ignore[union-attr]
    state = structs.replace(stored.app["crm"], adoption=StoredAdoption(**adoption))
    state = structs.replace(state, size=StoredSize(cores=64, memory_mib=1 << 18, cache_mib=1 << 15))
    text = with_stored(text, structs.replace(stored, app={"crm": state}))
    files = {ALERTS_FILE: "json://host\n", "/etc/pg.key": "own\n"}
    secrets = AppSecrets(copies={"/old.key": PASSPHRASE})
    saved = SavedConfiguration(
        app="crm", document=text, secrets=secrets, files=files, version="1", packages={}
    )
    access = {"repository": "/new", "encryption_key_file": "/given"}
    return LostSite(access, {"/given": PASSPHRASE}, saved, validated(text), 0, 1000)


@pytest.fixture(autouse=True)
def keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_site, "secrets_key", lambda _: bytes(32))
    monkeypatch.setattr(lost_site, "sealed_key", lambda *_: "sealed")


def draft(lost: LostSite, text: str = NEW, **keys: object) -> AppDraft:
    class Recovery(AppRecovery):
        def applied(self) -> Any:
            return text, validated(text), 1

    return Recovery(Path(), 1, lambda _: None).recovery_draft(lost, keys)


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
