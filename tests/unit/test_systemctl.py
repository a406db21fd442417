"""The blocking systemd client, with a script in place of systemctl."""

import os
from pathlib import Path

import pytest

from hamgr import programs, systemctl

pytestmark = pytest.mark.quick

SCRIPT = """#!/bin/sh
case $1 in
show) printf 'User=\\nEnvironment=A=b\\n';;
mask) echo denied >&2; exit 1;;
cat) exec sleep 600;;
*) sleep 0.1;;
esac
"""


@pytest.fixture(autouse=True)
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "systemctl").write_text(SCRIPT)
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


def test_only_a_wait_for_a_unit_may_exceed_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemctl, "REQUEST_S", 0.01)
    assert systemctl.attempt("stop", "a.service").ok
    assert systemctl.attempt("disable", "--now", "a.service").ok
    assert systemctl.attempt("cat", "a.service").status == programs.NO_RESULT


def test_failure_names_the_unit_and_the_cause() -> None:
    with pytest.raises(programs.Failed, match=r"a\.service.*denied"):
        systemctl.run("mask", "a.service")


def test_properties_can_be_empty_or_contain_equals_signs() -> None:
    assert systemctl.show("a.service", "User", "Environment") == {"User": "", "Environment": "A=b"}


def test_command_of_a_transient_unit_is_not_interpreted() -> None:
    assert systemctl.in_unit(["echo", "$HOME"], "--wait")[-3:] == ["--", "echo", "$$HOME"]
