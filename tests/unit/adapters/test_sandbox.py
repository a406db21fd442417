"""A program in the sandbox changes only its directory, and reaches no secret and no socket."""

import os
import socket
import subprocess
import sys

import pytest

from hamgr.adapters.process import sandbox

pytestmark = [
    pytest.mark.quick,
    pytest.mark.skipif(not sandbox.is_supported(), reason="needs Landlock"),
]


@pytest.mark.parametrize(
    ("code", "is_allowed"),
    [
        ("open('public')", True),
        ("os.mkdir('data/own/a'); open('data/own/a/b', 'w')", True),
        ("open('data/pem')", True),
        ("open('public', 'a')", False),
        ("open('new', 'w')", False),
        ("os.truncate('public', 0)", False),
        ("os.unlink('public')", False),
        ("open('data/secret')", False),
        ("open('link/secret')", False),
        ("os.link('data/secret', 'data/own/secret')", False),
        ("open(f'/proc/{os.getppid()}/environ').read()", False),
        ("socket.socket(socket.AF_UNIX).connect('socket')", False),
    ],
)
def test_access(tmp_path, monkeypatch, code, is_allowed):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data/own").mkdir(parents=True)
    (tmp_path / "data/secret").touch()
    (tmp_path / "data/pem").touch()
    (tmp_path / "public").touch()
    (tmp_path / "link").symlink_to("data")
    confined = sandbox.command(tmp_path / "data/own", [tmp_path / "link"], [tmp_path / "data/pem"])
    script = f"import os, socket\ntry: {code}\nexcept OSError: raise SystemExit(7)"
    argv = [sys.executable, "-IS", "-c", script]
    if not os.geteuid():  # With these capabilities, root may read the memory of any process.
        argv = ["setpriv", "--bounding-set=-sys_admin,-perfmon", *argv]
    with socket.create_server("socket", family=socket.AF_UNIX):
        assert subprocess.call([*confined, *argv]) == (0 if is_allowed else 7)
        assert is_allowed or subprocess.call(argv) == 0
