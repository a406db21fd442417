"""Running real programs with limits."""

import errno
import os
import pwd
import signal
from pathlib import Path

import pytest

from hamgr import programs
from hamgr.programs import Unlimited
from hamgr.waiting import wait_until

pytestmark = pytest.mark.quick

LIMIT_S = 60


def test_input_environment_and_directory_reach_the_program(tmp_path: Path) -> None:
    argv = ["/bin/sh", "-c", 'cat; echo "$A$HOME $PWD" >&2; exit 3']
    text = "x" * 1_000_000  # More than a pipe holds.
    result = programs.run(argv, limit_s=LIMIT_S, input=text, environment={"A": "a"}, cwd=tmp_path)
    assert result == programs.ProgramResult("sh", 3, text, f"a {tmp_path}\n")


def test_invalid_text_is_replaced_unless_it_must_be_preserved() -> None:
    argv = ["printf", r"\377"]
    assert programs.run(argv, limit_s=LIMIT_S).stdout == "\ufffd"
    assert programs.run(argv, limit_s=LIMIT_S, errors="surrogateescape").stdout == "\udcff"


def test_failure_quotes_the_error_output_but_no_argument() -> None:
    argv = ["sh", "-c", "echo disk full >&2; exit 1", "secret"]
    with pytest.raises(programs.Failed, match="disk full") as caught:
        programs.run(argv, limit_s=Unlimited.GROWS_WITH_DATA).check()
    assert "secret" not in str(caught.value)


def test_missing_program_is_an_os_error_that_names_it() -> None:
    with pytest.raises(OSError, match="/missing/tool") as caught:
        programs.run(["/missing/tool"], limit_s=LIMIT_S)
    assert caught.value.errno == errno.ENOENT
    assert programs.attempt(["/missing/tool"], limit_s=LIMIT_S).status == programs.NO_RESULT


def test_limit_ends_the_wait_and_reveals_no_argument() -> None:
    argv = ["sh", "-c", "exec sleep 600", "secret"]
    with pytest.raises(programs.TimedOut) as caught:
        programs.run(argv, limit_s=0.05)
    assert "secret" not in str(caught.value)
    assert programs.attempt(argv, limit_s=0.05).status == programs.NO_RESULT


@pytest.mark.parametrize("user", ["no-such-user", ""])
def test_program_of_an_unknown_user_does_not_run(user: str) -> None:
    with pytest.raises(programs.NotStarted):
        programs.run(["true"], limit_s=LIMIT_S, user=user)


def test_program_runs_with_the_ids_of_its_user() -> None:
    is_root = os.geteuid() == 0
    user = pwd.getpwnam("nobody") if is_root else pwd.getpwuid(os.geteuid())
    result = programs.run(["sh", "-c", "id -u; id -G"], limit_s=LIMIT_S, user=user.pw_name)
    uid, *groups = map(int, result.stdout.split())
    assert uid == user.pw_uid
    assert {*groups} == {user.pw_gid, *(() if is_root else os.getgroups())}


@pytest.mark.parametrize(
    ("trap", "stop_s", "number"),
    [("-", LIMIT_S, signal.SIGTERM), ("''", 0.05, signal.SIGKILL), ("-", 0, signal.SIGKILL)],
)
def test_child_is_streamed_and_ends_with_its_block(trap: str, stop_s: float, number: int) -> None:
    script = f"trap {trap} TERM; echo ready; exec sleep 600"
    with programs.started(["sh", "-c", script], stop_s=stop_s) as child:
        assert next(child.lines()) == "ready"
        assert child.status is None
    assert wait_until(lambda: child.status, LIMIT_S) == -number
