"""After an upgrade, the configuration names the new version wherever it named the old one."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.admin.changes import database_version
from hamgr.config.apps.stored import with_current_profiles, with_stored
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.config.load import parse

pytestmark = pytest.mark.quick

EXAMPLE = (Path(__file__).parents[4] / "etc/examples/postgresql.toml").read_text()
APP = '[app.shop]\nprofile = "tryton"\nhostname = "shop.example.com"\n'


def recorded(monkeypatch, text: str, app: str, group: str, service: str) -> object:
    """Return the version in the proposed configuration, or None if there is none."""
    client, compare = Mock(), Mock(return_value=Mock(errors=("not applied",)))
    client().read_from_agent.return_value = Mock(parsed=parse(text), record=Mock(document=text))
    monkeypatch.setattr(database_version, "ConfigClient", client)
    monkeypatch.setattr(database_version, "compare", compare)
    assert parse(text).errors == ()
    if not database_version.record(Path(), app, group, service, 17):
        return None
    return compare.call_args.args[2].config.group[group].service[0].settings.version


def test_key_of_a_service_is_changed_but_not_added(monkeypatch):
    assert recorded(monkeypatch, f"{EXAMPLE}version = 15\n", "", "crm", "db") == 17
    assert recorded(monkeypatch, EXAMPLE, "", "crm", "db") is None


def test_stored_version_of_an_application_is_changed(monkeypatch):
    state = StoredApp(stage=RUNNING, profile="tryton", user_id=60600, database_version=15)
    text = with_stored(EXAMPLE.partition("[group.")[0] + APP, StoredTables(app={"shop": state}))
    text, _ = with_current_profiles(text)
    assert recorded(monkeypatch, text, "shop", "shop-db", "postgresql") == 17
