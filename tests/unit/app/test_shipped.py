"""A shared directory whose `path` is missing, or has files of the application's software."""

import errno
import os
import pwd
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.app.node import initialization, shipped
from hamgr.app.node import staged_files as restore
from hamgr.app.node.setup import NodeFiles
from hamgr.config.apps.application import Application
from hamgr.config.apps.prerequisites import migrating_packages, occupied_paths
from hamgr.config.apps.table import INITIALIZING, RUNNING
from tests.unit.config.applications import MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

FILES = {".htaccess": "Require all denied\n", "cache/.htaccess": "deny\n", "config.php": "shipped"}


@pytest.fixture
def app(tmp_path: Path) -> Application:
    (tmp_path / "shared").mkdir()
    user = pwd.getpwuid(os.getuid()).pw_name
    profile = f'user = "{user}"\ndirectory.data.path = "{tmp_path}/data"\n{MINIMAL}'
    text = stored_text(
        f'{TABLE}files.mount = "{tmp_path}/shared"\nallow_unconfined = true\n', profile
    )
    return valid(text).applications["crm"]


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def read(root: Path) -> dict[str, str]:
    return {str(p.relative_to(root)): p.read_text() for p in root.rglob("*") if p.is_file()}


def test_only_a_path_that_cannot_be_set_aside_is_refused(app: Application, tmp_path: Path):
    assert not [*occupied_paths(app)]
    (tmp_path / "data").touch()
    assert [*occupied_paths(app)]
    (tmp_path / "data").unlink()
    write(tmp_path / "data", FILES)
    assert not [*occupied_paths(app)]
    write(Path(app.shipped_paths["data"]), FILES)
    assert [*occupied_paths(app)]


@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_new_installation_gets_the_files_and_nothing_is_replaced(
    app: Application, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_new: bool
):
    write(tmp_path / "data", FILES)
    present = {"config.php": "own", "cache/entry": "own"}
    write(tmp_path / "shared/data", present)
    write(tmp_path / "shared/.hamgr-shipped/data", {".htaccess": "interrupted"})
    node = NodeFiles("crm", tmp_path)
    node.keep_shipped(["/data"])
    assert not [*node.link({"/data": f"{app.files}/data"})]
    monkeypatch.setattr(initialization, "await_pooler", Mock())
    monkeypatch.setattr(initialization, "run_step", Mock())
    initialization.initialize(app, Mock(has_role=lambda _: is_new), {"database.password": "x"})
    assert read(tmp_path / "data") == (FILES | present if is_new else present)
    assert read(Path(app.shipped_paths["data"])) == FILES


def test_fingerprint_shows_a_file_that_only_one_node_has(app: Application):
    source = Path(app.shipped_paths["data"])
    write(source, FILES)
    before = shipped.fingerprint(app)
    os.utime(source / ".htaccess", (1, 1))
    assert shipped.fingerprint(app) == before
    write(source, {"cache/upload": ""})
    assert shipped.fingerprint(app) != before


def test_directory_in_the_image_of_an_overlay_is_set_aside(
    app: Application, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def rename(name: str, new_name: str, **parents: int) -> None:
        if name in ("data", "cache"):
            raise OSError(errno.EXDEV, name)
        os.replace(name, new_name, **parents)

    write(tmp_path / "data", FILES)
    monkeypatch.setattr(os, "rename", rename)
    NodeFiles("crm", tmp_path).keep_shipped(["/data"])
    assert read(Path(app.shipped_paths["data"])) == FILES and not (tmp_path / "data").exists()


def test_restore_or_copy_starts_a_directory_without_backups_with_the_files(
    app: Application, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(Application, "saved_directories", [])
    monkeypatch.setattr(restore, "copy_reserve", lambda *_, **__: 0)
    write(Path(app.shipped_paths["data"]), FILES)
    repository = Mock(
        app=app, size=lambda _: (0, 0), restore=lambda _, target, *rest: target.mkdir()
    )
    restore.restore_files(repository, Mock(), tmp_path / "copy")
    assert read(tmp_path / "copy/data") == FILES


def test_uploads_of_an_existing_site_do_not_count_as_shipped(tmp_path: Path):
    keys = f'directory.data.path = "{tmp_path}/data"\nadopt.files = ["{tmp_path}/*.conf"]\n'
    app = valid(stored_text(TABLE, keys + MINIMAL, INITIALIZING)).applications["crm"]
    write(tmp_path / "data", FILES)
    assert not [*occupied_paths(app)]
    (tmp_path / "site.conf").touch()
    assert [*occupied_paths(app)]


@pytest.mark.parametrize(("stage", "is_refused"), [(INITIALIZING, True), (RUNNING, False)])
def test_packaged_settings_stop_only_a_new_installation(tmp_path: Path, stage, is_refused):
    keys = f'templates."{tmp_path}/site.conf" = "port = 1\\n"\n'
    app = valid(stored_text(TABLE, keys + MINIMAL, stage)).applications["crm"]
    (tmp_path / "site.conf").touch()
    assert any(occupied_paths(app)) == is_refused
    (tmp_path / "site.conf.before-hamgr").touch()
    assert any(occupied_paths(app))


@pytest.mark.parametrize(
    ("name", "text", "is_refused"),
    [
        ("redmine/instances/default.conf", "dbc_install='true'\ndbc_dbname='other'\n", True),
        ("redmine.conf", "# dbc_install='true'\ndbc_install='false'\n", False),
        ("unlisted.conf", "dbc_install='true'\ndbc_dbname='crm'\n", True),
        ("phpmyadmin.conf", "dbc_install='true'\ndbc_dbname='phpmyadmin'\n", False),
    ],
)
def test_package_that_would_migrate_the_database_is_refused(tmp_path: Path, name, text, is_refused):
    app = valid(stored_text(TABLE, f'packages = ["redmine"]\n{MINIMAL}')).applications["crm"]
    write(tmp_path, {name: text})
    assert any(migrating_packages(app, tmp_path)) == is_refused
