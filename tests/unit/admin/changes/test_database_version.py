"""After an upgrade, the configuration names the new version wherever it named the old one."""

from pathlib import Path

import pytest

from hamgr.admin.changes.database_version import with_version
from hamgr.config.apps.stored import with_current_profiles, with_stored
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.config.load import parse

pytestmark = pytest.mark.quick

EXAMPLE = (Path(__file__).parents[4] / "etc/examples/postgresql.toml").read_text()
APP = '[app.shop]\nprofile = "tryton"\nhostname = "shop.example.com"\n'


def recorded(text: str, app: str, group: str, service: str) -> object:
    """Return the version in the changed configuration, or None if there is none."""
    stored = parse(text).config.stored
    text = with_version(text, stored, app=app, group=group, service=service, version=17)
    return parse(text).config.group[group].service[0].settings.version


def test_key_of_a_service_is_changed_but_not_added():
    assert recorded(f"{EXAMPLE}version = 15\n", "", "crm", "db") == 17
    assert recorded(EXAMPLE, "", "crm", "db") is None


def test_stored_version_of_an_application_is_changed():
    state = StoredApp(stage=RUNNING, profile="tryton", user_id=60600, database_version=15)
    text = with_stored(EXAMPLE.partition("[group.")[0] + APP, StoredTables(app={"shop": state}))
    text, _ = with_current_profiles(text)
    assert recorded(text, "shop", "shop-db", "postgresql") == 17
