"""A node ends with the releases of its revision, wherever it has been interrupted."""

import subprocess
import sys

import pytest

from hamgr.agent.reconfigure.config_test import _release_notes
from hamgr.app.edits import with_release, without_release
from hamgr.app.node import software
from hamgr.app.secrets import AppError
from hamgr.config.apps import software as record
from hamgr.config.apps.stored import release_numbers, with_state_of
from hamgr.config.apps.table import StoredRelease
from hamgr.config.load import parse
from tests.unit.config.applications import COMPLETE, stored_text, valid

pytestmark = pytest.mark.quick

TEXT = stored_text(profile=COMPLETE)
RELEASES = {n: StoredRelease(install=f"+{n}", revert=f"-{n}") for n in ("9", "10", "11")}


def test_release_is_stored_with_its_settings_and_withdrawn():
    release = StoredRelease(settings={"workers": 3}, install="a 'b'\n\"c\"", revert="d")
    first = with_release(TEXT, "crm", "9", release)
    second = with_release(first, "crm", "10", StoredRelease(settings={"workers": 4}))
    app = valid(second).application("crm")
    assert release_numbers(second) == {"crm": app.releases} == {"crm": ["9", "10"]}
    assert (
        app.table.settings == {"workers": 4} and app.stored_releases["9"].install == release.install
    )
    assert with_release(second, "crm", "10", release) == second
    assert without_release(second, "crm", "10") == first == without_release(first, "crm", "10")


def test_older_file_cannot_bring_the_former_software_back():
    upgraded = with_release(TEXT, "crm", "9", StoredRelease(settings={"workers": 3}))
    assert parse(with_state_of(TEXT, valid(upgraded).stored)).errors


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["9 10"], "+9 +10"),
        (["9 10", "9"], "+9 +10 -10"),
        (["9 10 fails", "9 10"], "+9 +10 +10"),
        (["9 10 fails", "9 11"], "+9 +10 -10 +11"),
        (["9 10", "9 fails", "9", ""], "+9 +10 -10 -10 -9"),
    ],
)
def test_commands_lead_to_the_wanted_releases(tmp_path, monkeypatch, steps, expected):
    app, ran = valid(TEXT).application("crm"), []
    for module in (record, software):
        monkeypatch.setattr(module, "software_file", lambda _: tmp_path / "durable")
    monkeypatch.setattr(record, "memory_file", lambda _: tmp_path / "memory")

    def run(command):
        ran.append(command)
        if "fails" in step and command.endswith("10"):
            raise AppError("failed")

    monkeypatch.setattr(software, "run_as_root", run)
    for step in steps:
        try:
            software.SoftwareSwitch(app).switch_to(
                {n: RELEASES[n] for n in step.split() if n != "fails"}
            )
        except AppError:
            assert "fails" in step
    assert " ".join(ran) == expected


@pytest.mark.parametrize(
    "command", ["sh {}/open/script", "cp -a {}/open/. /opt", "dpkg -i /tmp/none.deb"]
)
def test_command_must_not_name_what_others_control(tmp_path, command):
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    software.require_trusted("curl https://example.com/tmp/a >/dev/null; sed -i s/a/b/ /etc/passwd")
    with pytest.raises(AppError):
        software.require_trusted(command.format(tmp_path))


def test_failed_command_is_reported_with_the_cause_before_its_last_line():
    with pytest.raises(AppError, match=r"status 3: CAUSE"):
        software.run_as_root("echo cause | tr a-z A-Z; echo Errors in:; echo ' crm'; exit 3")


def test_dpkg_waits_for_another_holder_of_its_lock(tmp_path, monkeypatch):
    lock = tmp_path / "lock-frontend"
    (tmp_path / "updates").mkdir()
    hold = f"import fcntl; fcntl.lockf(f := open('{lock}', 'w'), fcntl.LOCK_EX); input('\\n')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    monkeypatch.setattr(software, "PACKAGE_LOCKS", [str(lock)])
    monkeypatch.setattr(software, "_SOFTWARE_DIRECTORIES", ["/proc"])
    with subprocess.Popen([sys.executable, "-c", hold], **pipes) as holder:
        holder.stdout.readline()
        monkeypatch.setattr(software, "show", lambda _: holder.terminate())
        software.run_as_root(f"dpkg --force-not-root --admindir={tmp_path} --set-selections")
        assert holder.wait(30) < 0


def test_long_error_keeps_both_ends_in_whole_words():
    with pytest.raises(AppError) as raised:
        software.run_as_root("echo first $(yes between | head -999) last; exit 3")
    words = raised.value.cause.partition("status 3:")[2].split()
    assert {*words} == {"first", "between", "[...]", "last"}


def test_node_names_the_files_of_a_new_release_that_it_lacks(tmp_path):
    (tmp_path / "new.deb").touch()
    release = StoredRelease(install=f"dpkg -i {tmp_path}/n*.deb", revert=f"sh {tmp_path}/old")
    old, new = valid(TEXT), valid(with_release(TEXT, "crm", "9", release))
    node = next(iter(new.application("crm").nodes))
    [note] = _release_notes(old, new, node)
    assert f"{tmp_path}/old" in note and ".deb" not in note
    assert _release_notes(new, new, node) == []
