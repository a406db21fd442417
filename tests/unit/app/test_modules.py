"""The distribution of modules, and the comparison of the nodes' code."""

import hashlib
import os
import pwd
import shlex
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import pytest
from msgspec import json

from hamgr.app.node import code_inspection, generated, modules, package_check
from hamgr.app.node.code_inspection import inspect
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.application import Application
from hamgr.config.load import parse
from hamgr.drivers.systemd.diagnostics import escape_error
from hamgr.ports import AppReport
from hamgr.status.app_setup import _common_problems
from tests.support.limitations import expect, known_limitation
from tests.unit.config.applications import MINIMAL, SINGLE_SERVER, shipped_app, stored_text, valid

pytestmark = pytest.mark.quick
USER = pwd.getpwuid(os.geteuid() or 65534).pw_name


@pytest.fixture
def top(monkeypatch):
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        for key in ("home", "files", "module_store"):
            monkeypatch.setattr(Application, key, f"{name}/{key}")
        monkeypatch.setattr(code_inspection, "DATA_PLACES", (name,))
        monkeypatch.setattr(package_check, "DPKG_OPTIONS", (f"--admindir={name}/dpkg",))
        monkeypatch.setattr(Application, "user", USER)
        for key in ("home", "files", "code", "code/own"):
            os.mkdir(f"{name}/{key}")
            shutil.chown(f"{name}/{key}", USER)
        Path(name, "code/own/a.py").write_text("one")
        yield Path(name)


def test_new_node_gets_equal_files_and_refuses_a_forged_archive(top):
    app = shipped_app("odoo", {})
    first = modules.pack(app, [top / "code"])
    modules.provide(app, first)
    file = top / "module_store" / first / "own/a.py"
    modified = file.stat().st_mtime
    [shared] = top.glob("files/*/*.tar")
    shared.unlink()
    modules.provide(app, first)
    shutil.rmtree(app.module_store)
    modules.provide(app, first)
    assert (file.read_text(), file.stat().st_mtime) == ("one", modified)
    shutil.rmtree(app.module_store)
    shared.write_bytes(shared.read_bytes().replace(b"one", b"bad"))
    with pytest.raises(AppError):
        modules.provide(app, first)
    assert not file.exists()


def test_id_depends_only_on_the_contents(top):
    app = shipped_app("odoo", {})
    first = modules.pack(app, [top / "code"])
    os.utime(top / "code/own/a.py", (1, 1))
    (top / "code/own/__pycache__").mkdir()
    (top / "home/own").symlink_to(top / "code/own")
    assert modules.pack(app, [top / "home", top / "code"]) == first
    (top / "code/own/a.py").write_text("two")
    assert modules.pack(app, [top / "code"]) != first
    (top / "code/own/key").symlink_to("/etc/shadow")
    with pytest.raises(AppError):
        modules.pack(app, [top / "code"])


def test_later_upgrade_keeps_a_plugin_that_was_updated_in_the_browser(top):
    first = modules.pack(shipped_app("wordpress", {}), [top / "code"])
    app = shipped_app("wordpress", {"settings.modules_id": first})
    modules.provide(app, first)
    (top / "files/plugins").mkdir()
    for expected in ("one", "updated"):
        subprocess.run(shlex.split(app.migration_steps[0].run), check=True)
        assert (top / "files/plugins/own/a.py").read_text() == expected
        (top / "files/plugins/own/a.py").write_text("updated")


def test_launcher_with_modules_is_fit_for_a_unit_that_runs_on_one_node():
    app = shipped_app("wordpress", {"settings.modules_id": "0" * 32})
    launcher = f"{app.directory}/run"
    text = generated.generated_files(app, AppSecrets())[launcher].text
    assert app.modules in text
    assert escape_error("web.service", {launcher: text}) == ""


def _app(top):
    profile = f'code = ["{top}/code"]\nlocal_paths = ["*/accepted"]\n{MINIMAL}'
    return valid(stored_text(profile=profile)).application("crm")


def _is_reported(*found):
    reports = (AppReport(code_checksum=each.checksum, stray_data=each.strays) for each in found)
    return any(_common_problems(None, "crm", dict(zip("ab", reports, strict=False))))


@pytest.mark.parametrize("damage", ["printf two >a.py", "rm a.py", "touch b.py", "chmod 0 a.py"])
def test_damaged_code_of_an_idle_node_is_reported(top, damage):
    app = _app(top)
    intact = inspect(app, "1")
    os.utime(top / "code/own/a.py", (1, 1))
    assert not _is_reported(intact, inspect(app, "1"))
    subprocess.run(["sh", "-c", damage], cwd=top / "code/own", check=True)
    assert _is_reported(intact, inspect(app, "1"))
    assert not _is_reported(inspect(app, "1"), inspect(app, "1"))


def test_single_server_that_idle_nodes_cannot_load_is_refused():
    [error] = parse(stored_text(profile=f"single_server = true\n{MINIMAL}")).errors
    assert "commands.version" in str(error)


@pytest.mark.parametrize(
    ("place", "age_s", "is_stray"),
    [
        ("invoices", 100, True),
        ("invoices", 900, False),
        ("accepted", 100, False),
        ("files", 100, False),
    ],
)
def test_data_elsewhere_on_the_node_is_reported(top, place, age_s, is_stray):
    first = code_inspection.CodeInspection(version="1", since=time.time() - 500)
    (top / "home.inspection").write_bytes(json.encode(first))
    file = top / place / "2027/a.pdf"
    file.parent.mkdir(parents=True)
    file.touch()
    shutil.chown(file, USER)
    os.utime(file, (0, time.time() - age_s))
    assert (str(file.parent) in inspect(_app(top), "1").strays) == is_stray


def _install_library(top, text):
    file = top / "library.py"
    file.write_text(text)
    (top / "dpkg/info").mkdir(parents=True, exist_ok=True)
    (top / "dpkg/status").write_text(
        "Package: own\nStatus: install ok installed\nSection: python\nVersion: 1\n"
        "Architecture: all\nMaintainer: me\nDescription: a library\n"
    )
    (top / "dpkg/info/own.list").write_text(f"{top}\n{file}\n")
    checksum = hashlib.md5(text.encode()).hexdigest()
    (top / "dpkg/info/own.md5sums").write_text(f"{checksum}  {file.relative_to('/')}\n")


@pytest.mark.parametrize("damage", ["rm library.py", "printf bad >library.py", "rm v/lib/*/*/a.py"])
def test_damaged_library_that_nothing_loads_is_reported_but_an_update_is_not(top, damage):
    own = top / "v/lib/python3/site-packages/a.py"
    own.parent.mkdir(parents=True)
    own.touch()
    (top / "v/pyvenv.cfg").touch()
    scheduler = f'scheduler.loop.command = "{top}/v/bin/loop"\ndirectory.data = {{}}\n'
    app = valid(stored_text(profile=SINGLE_SERVER + scheduler + MINIMAL)).application("crm")
    _install_library(top, "one")
    intact = inspect(app, "1")
    subprocess.run(["sh", "-c", damage], cwd=top, check=True)
    for _ in range(2):
        assert _is_reported(intact, inspect(app, "1"))
    own.touch()
    _install_library(top, "two")
    assert not _is_reported(intact, inspect(app, "1"))


@known_limitation("L395")
def test_damaged_library_outside_the_code_is_reported(top):
    (top / "library.py").write_text("one = 1")
    (top / "code/own/a.py").write_text("import library")
    intact = inspect(_app(top), "1")
    (top / "library.py").unlink()
    expect(_is_reported(intact, inspect(_app(top), "1")), "the missing library is reported")


@pytest.mark.parametrize(("place", "age_s"), [("home", 100), ("code", -5)])
@pytest.mark.parametrize("name", ["orders", "accepted"])
def test_stray_data_is_reported(top, place, age_s, name):
    app = _app(top)
    (top / "home.inspection").write_bytes(json.encode(inspect(app, "1")))
    (file := top / place / name).touch()
    shutil.chown(file, USER)
    os.utime(file, (0, time.time() - age_s))
    assert _is_reported(inspect(app, "1")) == (name == "orders")


@pytest.mark.skipif(os.geteuid(), reason="needs root")
def test_old_modules_are_read_with_the_rights_of_their_user(top):
    app = shipped_app("odoo", {})
    (top / "home/own").symlink_to(top / "code/own")
    os.lchown(top / "home/own", pwd.getpwnam(USER).pw_uid, -1)
    assert modules.pack(app, [top / "home"], USER) == modules.pack(app, [top / "code"])
    (top / "code/own/key").touch(0o600)
    with pytest.raises(PermissionError):
        modules.pack(app, [top / "home"], USER)


@pytest.mark.skipif(not all(map(shutil.which, ("php", "apache2"))), reason="needs PHP and Apache")
@pytest.mark.parametrize("damaged", ["mod_mpm_prefork.so", "ctype.so"])
def test_broken_library_of_an_idle_node_is_reported(top, monkeypatch, damaged):
    script = "echo PHP_MAJOR_VERSION, '.', PHP_MINOR_VERSION, ' ', PHP_EXTENSION_DIR;"
    version, extensions = subprocess.check_output(["php", "-nr", script], text=True).split()
    shutil.copy(f"{extensions}/ctype.so", top)
    shutil.copy("/usr/lib/apache2/modules/mod_mpm_prefork.so", top)
    (top / f"php{version}.load").touch()
    (top / version / "apache2/conf.d").mkdir(parents=True)
    (top / version / "apache2/conf.d/a.ini").write_text(f"extension={top}/ctype.so\n")
    module = f"LoadModule mpm_prefork_module {top}/mod_mpm_prefork.so"
    (top / "apache").write_text(f"ServerRoot {top}\nServerName a\nErrorLog log\n{module}\n")
    monkeypatch.setattr(generated, "apache_file", lambda *_: f"{top}/apache")
    for name in ("APACHE_MODULES", "PHP_SETTINGS"):
        monkeypatch.setattr(code_inspection, name, top)
    app = shipped_app("wordpress", {})
    intact = inspect(app, "1")
    assert not _is_reported(intact, inspect(app, "1"))
    (top / damaged).write_bytes(b"")
    assert _is_reported(intact, inspect(app, "1"))
