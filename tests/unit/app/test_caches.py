"""The declaration of caches, and the command that empties them."""

import subprocess
from pathlib import Path

import pytest

from hamgr.app.node import caches
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.application import Application
from hamgr.config.diff import immutable_key_changes
from hamgr.config.load import parse
from tests.unit.config.applications import MINIMAL, SINGLE_SERVER, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

DATA = 'directory.data.path = "/opt/crm/data"\n'
SINGLE = f"{SINGLE_SERVER}{DATA}"


@pytest.mark.parametrize(
    "keys",
    [
        f'{DATA}cache.a.path = "data/cache"',
        f'{SINGLE}cache.a.path = "/opt/crm/data"',
        f'{SINGLE}cache.a.path = "/opt/crm"',
        f'{SINGLE}cache.a.path = "data/.."',
        f'{SINGLE}cache.a.path = "other/cache"',
        f'{SINGLE}cache.a.path = "data/a"\ncache.b.path = "data/a/b"',
        f'{SINGLE}service.a.command = "/bin/queue"',
        f'{SINGLE}scheduler.a.unit = "loop.service"',
        f'{SINGLE_SERVER}scheduler.a.command = "/bin/loop"',
    ],
)
def test_declaration_that_could_lose_files_or_serve_old_ones_is_refused(keys: str) -> None:
    (error,) = parse(stored_text(profile=f"{keys}\n{MINIMAL}")).errors
    assert ".a" in str(error)


def test_running_application_keeps_its_arrangement() -> None:
    clone, single = (valid(stored_text(profile=keys + MINIMAL)) for keys in (DATA, SINGLE))
    assert [each.key for each in immutable_key_changes(clone, single)] == ["app.crm.profile"]


def test_apache_sends_only_public_caches() -> None:
    profile = f"""{SINGLE}health = "/"
        server.web.document_root = "/opt/crm"
        cache.a.path = "data/private"
        cache.b = {{ path = "data/styles", public = true }}"""
    app = valid(stored_text(profile=profile)).applications["crm"]
    text = generated_files(app, AppSecrets())[f"{app.directory}/apache-web.conf"].text
    assert '"/opt/crm/data/private"' in text
    assert "styles" not in text


def test_caches_become_empty_and_local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Application, "home", f"{tmp_path}/home")
    keys = f'cache.a.path = "/opt/crm/data/x/cache"\ncache.b.path = "{tmp_path}/cache"\n'
    text = stored_text(f'{TABLE}files.mount = "{tmp_path}/files"\n', SINGLE + keys + MINIMAL)
    app = valid(text).applications["crm"]
    assert app.shared_caches == ["data/x/cache"]
    places = [tmp_path / "files/data/x/cache", tmp_path / "cache"]
    for place in places:
        place.mkdir(parents=True)
    upload = tmp_path / "files/data/x/upload"
    upload.touch()
    for _ in range(2):
        for place in places:
            (place / "half-written").touch()
        subprocess.run(["sh", "-c", caches.emptying_command(app)], check=True)
        assert not [*tmp_path.rglob("half-written")]
        assert all(place.resolve(strict=True).is_relative_to(app.home) for place in places)
    assert upload.exists()
