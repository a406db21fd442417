"""What an application needs in order to do without other nodes."""

import subprocess

import pytest

from hamgr.app.node import caches
from hamgr.app.node.adoption_files import beside_old_installation
from hamgr.app.node.generated import UNITS, generated_files
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.table import RUNNING, TESTING
from hamgr.config.load import parse
from hamgr.databases.mariadb.schema_lock import schema_lock, with_schema_lock
from tests.unit.config.applications import (
    CLUSTER,
    COMPLETE,
    MINIMAL,
    ONE_NODE,
    SINGLE_SERVER,
    TABLE,
    stored_text,
    valid,
)

pytestmark = pytest.mark.quick


def on_one_node(profile, stage=RUNNING, keys=""):
    return stored_text(TABLE + keys, profile, stage).replace(CLUSTER, ONE_NODE)


@pytest.mark.parametrize("product", ["postgresql", "mariadb"])
def test_one_node_is_valid_without_warnings(product):
    assert valid(on_one_node(COMPLETE, keys=f'database = "{product}"\n')).has_one_node


def test_trial_replaces_neither_the_old_settings_nor_the_old_cache(tmp_path):
    old = tmp_path / "site.conf"
    old.write_text("old")
    keys = f'{SINGLE_SERVER}templates."{old}" = "new\\n"\ncache.pages.path = "/srv/a/pages"\n'
    parsed = parse(on_one_node(keys + MINIMAL, TESTING))
    assert parsed.config, parsed.errors
    app = parsed.config.application("crm")
    files = beside_old_installation(app, generated_files(app, AppSecrets()), ())
    assert str(old) not in files
    (new,) = (path for path, file in files.items() if file.text == "new\n")
    assert f"BindReadOnlyPaths={new}:{old}\n" in files[f"{UNITS}/{app.units['web']}"].text
    assert "/srv/a/pages" not in caches.emptying_command(app)


def test_backup_cannot_begin_during_a_schema_change(tmp_path):
    (tmp_path / "mysql").mkdir()
    program, *arguments = with_schema_lock(tmp_path)
    backup = [program, "--nonblock", *arguments, "true"]
    with schema_lock(tmp_path):
        assert subprocess.call(backup) == 1
    # Every user can open the data directory, so a lock on that must not delay a backup.
    assert subprocess.call(["flock", tmp_path, *backup]) == 0
