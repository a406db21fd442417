"""The search for processes whose files have been replaced."""

import os
import re
import shutil
import subprocess
import time

import pytest

from hamgr.adapters.process import outdated
from hamgr.adapters.process.outdated import Query, Watched
from hamgr.model.restarts import Change

pytestmark = pytest.mark.quick


@pytest.fixture
def examine(tmp_path, monkeypatch):
    """Examines a process that runs `program`, with an option file that names a certificate."""
    monkeypatch.setattr(outdated, "_TEMPORARY", re.compile("/dev/"))
    monkeypatch.setattr(outdated, "_SYSTEM", re.compile(re.escape(str(tmp_path))))
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "my.cnf").write_text(f"!includedir {tmp_path}/conf.d/\n")
    (tmp_path / "conf.d/a.cnf").write_text(f"ssl_cert = {tmp_path}/a.pem\n# {tmp_path}/b.pem\n")
    for name in ("a.pem", "b.pem", "VERSION"):
        (tmp_path / name).write_text("-----BEGIN CERTIFICATE-----\n")
    program = shutil.copy("/bin/sleep", tmp_path / "program")
    with subprocess.Popen([program, "60"]) as process:
        (tmp_path / "cgroup.procs").write_text(f"{process.pid}\n4194305\n")
        time.sleep(0.1)  # The start time has a resolution of 10 ms.

        def cause(system="", **fields):
            watched = Watched(
                cgroups=(f"{tmp_path}/**",),
                start_files=(f"{tmp_path}/my.cnf",),
                version_file=f"{tmp_path}/VERS*",
                **fields,
            )
            found = outdated.examine(Query({"s": watched}, system)).outdated.get("s")
            return found and found.cause

        yield cause
        process.kill()


def replace(file):
    shutil.copy2(file, f"{file}.new")
    file.with_name(f"{file.name}.new").replace(file)


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("program", Change.REPLACED),
        ("a.pem", Change.REPLACED),
        ("b.pem", None),
        ("conf.d/a.cnf", Change.SETTINGS),
        ("VERSION", Change.VERSION),
    ],
)
def test_replaced_file_is_found(examine, tmp_path, name, cause):
    assert examine() is None
    replace(tmp_path / name)
    assert examine() is cause


def test_only_a_minor_version_counts_as_replaced(examine, tmp_path, monkeypatch):
    replace(tmp_path / "program")
    assert examine(system="0") is Change.VERSION
    for new, cause in (("10.11", Change.REPLACED), ("11.8", Change.VERSION)):
        versions = {"exe": "10.11", "program": new}
        monkeypatch.setattr(outdated, "_major_version", lambda path, _, v=versions: v[path.name])
        assert examine(is_database=True) is cause
    monkeypatch.setattr(outdated, "_SYSTEM", re.compile("/usr/"))
    assert examine() is Change.VERSION


def test_version_is_compared_once_for_all_processes_of_a_server(examine, tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(outdated, "_major_version", lambda path, _: calls.append(path) or "15")
    with subprocess.Popen([tmp_path / "program", "60"]) as backend:
        (tmp_path / "conf.d/cgroup.procs").write_text(str(backend.pid))
        replace(tmp_path / "program")
        cause = examine(is_database=True)
        backend.kill()
    assert cause is Change.REPLACED and len(calls) == 2


def test_file_that_a_service_has_unpacked_and_deleted_needs_no_restart(examine, tmp_path):
    if not (owner := os.geteuid()):
        os.chown(tmp_path, 65534, -1)
    (tmp_path / "program").unlink()
    assert examine() is None
    if not owner:  # A package removes the library of its former version.
        os.chown(tmp_path, 0, -1)
        assert examine() is Change.REPLACED


@pytest.mark.parametrize(
    ("script", "is_found"),
    [
        ("exec sleep 60", False),
        ("env -u MARK sleep 60 & wait", True),
        ("(sleep 60 &); exec sleep 60", True),
        ("exec -a '/usr/bin/docker --host h run app' sleep 60", True),
        ("exec -a '/usr/bin/docker logs app' sleep 60", False),
    ],
)
def test_process_outside_the_control_group_is_found(tmp_path, script, is_found):
    """The shell is the only member, so its descendants count as having left."""
    mark = {"MARK": str(tmp_path)}
    command = ["bash", "-c", script]
    with subprocess.Popen(command, env=os.environ | mark, start_new_session=True) as shell:
        (tmp_path / "cgroup.procs").write_text(f"{shell.pid}\n0\n")

        def escaped(unit):
            marks = (frozenset([f"MARK={tmp_path}"]),)
            watched = Watched(cgroups=(str(tmp_path),), unit=unit, marks=marks)
            return outdated.examine(Query({"s": watched})).escaped.get("s")

        try:
            for _ in range(500 if is_found else 5):
                if found := escaped("no-such.service"):
                    break
                time.sleep(0.01)
            assert bool(found) is is_found
            assert not escaped("")
            if "docker" not in script:
                assert not escaped("/")  # This matches the control group of every process.
        finally:
            os.killpg(shell.pid, 9)


@pytest.mark.parametrize(
    ("difference", "is_found"),
    [
        ({}, True),
        ({"c1": "UID=0\nSERVICE=runuser-l\n"}, True),
        ({"c1": "UID=0\nSERVICE=sshd\n"}, False),
        ({"c1": "UID=0\nTTY=pts/0\nSERVICE=su-l\n"}, False),
        ({"7/sessionid": "a login"}, False),
        ({"7/stat": "7 (su) S 6"}, False),
        ({"7/environ": "INVOCATION_ID=other\0"}, False),
        ({"7/cgroup": "0::/system.slice/other.service\n"}, False),
    ],
)
def test_orphan_of_su_is_found_unless_it_has_an_owner(tmp_path, monkeypatch, difference, is_found):
    files = {
        "7/stat": "7 (daemon) S 1",
        "7/cgroup": "0::/user.slice/user-0.slice/session-c1.scope\n",
        "7/cmdline": "daemon\0",
        "7/sessionid": outdated._read(outdated._PROCESSES / "self/sessionid"),
        "c1": "UID=0\nSERVICE=su-l\n",
    }
    (tmp_path / "7").mkdir()
    for name, text in (files | difference).items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(outdated, "_PROCESSES", tmp_path)
    monkeypatch.setattr(outdated, "_SESSIONS", tmp_path)
    query = Query({"s": Watched(cgroups=(), unit="app.service")})
    assert bool(outdated.examine(query).escaped) is is_found
