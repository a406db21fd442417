"""The workers, pools and memory of an application."""

import pytest

from hamgr.admin.apps.generated import generated_files
from hamgr.admin.apps.secrets import AppSecrets
from hamgr.config.apps.stored import with_current_profiles
from hamgr.config.load import parse
from tests.unit.config.applications import MINIMAL, PATH, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

APACHE = 'health = "/"\nserver.web.document_root = "/srv/www"\n'


def shipped(profile: str, keys: str = "") -> str:
    return with_current_profiles(stored_text(TABLE.replace(PATH, profile) + keys))[0]


@pytest.mark.parametrize(
    ("profile", "expected"), [("odoo", 3), ("wordpress", 3), ("tryton", 24), ("creme", 24)]
)
def test_workers_decide_the_concurrency_of_each_shipped_profile(profile: str, expected: int):
    app = valid(shipped(profile, "settings.workers = 3")).applications["crm"]
    assert app.concurrency("web") == expected


def test_concurrency_is_unknown_unless_the_profile_states_it():
    assert valid(shipped("odoo")).applications["crm"].concurrency("bus") == 0
    app = valid(stored_text(profile=MINIMAL + "concurrency = 7")).applications["crm"]
    assert app.concurrency("web") == 7


def test_apache_has_spare_processes_for_checks():
    app = valid(stored_text(TABLE + "settings.workers = 300", APACHE)).applications["crm"]
    text = generated_files(app, AppSecrets())[f"{app.directory}/apache-web.conf"].text
    assert {"ServerLimit 304", "MaxRequestWorkers 304"} <= {*text.splitlines()}


@pytest.mark.parametrize("value", ["-1", "1.5", "true", '"many"', '"2 *"'])
def test_invalid_number_is_rejected_at_its_key(value: str):
    [error] = parse(stored_text(profile=f"{MINIMAL}concurrency = {value}")).errors
    assert error.key == "server.web.concurrency"
    [error] = parse(stored_text(f"{TABLE}settings.workers = {value}", APACHE)).errors
    assert error.key == "app.crm.settings.workers"
