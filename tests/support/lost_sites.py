"""A lost site's saved configuration, and the draft of a new cluster for it."""

from pathlib import Path
from typing import Any

from msgspec import structs

from hamgr.app.drafts.changes import AppDraft, validated
from hamgr.app.drafts.lost_site import AppRecovery, LostSite
from hamgr.app.edits import ALERTS_FILE
from hamgr.app.node.repository import SavedConfiguration
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import StoredAdoption, StoredSize
from hamgr.config.load import parse
from tests.unit.config.applications import CLUSTER, TABLE, stored_text

ROOT_JOB = """
[[group.crm-db.job]]
name = "canary"
user = "root"
command = ["/usr/bin/touch", "/run/canary"]
schedule = "* * * * *"
"""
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


def draft(lost: LostSite, text: str = NEW, **keys: object) -> AppDraft:
    class Recovery(AppRecovery):
        def applied(self) -> Any:
            return text, validated(text), 1

    return Recovery(Path(), 1, lambda _: None).recovery_draft(lost, keys)
