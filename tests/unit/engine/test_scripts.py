"""Scenario scripts: each file in scripts/ drives a test cluster and records its output.

A script is a sequence of blocks, separated by blank lines::

    # comment
    command argument key=value
    ----
    expected output

A command `x` is the method `ScriptRunner.do_x`. Output lines start with the virtual time in
milliseconds and the node. They are the engine's log messages and, in upper case, its actions.

Run with HAMGR_REWRITE=1 to regenerate the expected output, and review the diff.
"""

import os
from pathlib import Path

import pytest

from tests.unit.engine.script_runner import REWRITE, ScriptRunner, parse_blocks

pytestmark = pytest.mark.ci


SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.timeout(600)  # The longest script needs 30 s of CPU, on a machine that may be busy.
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    runner, written, differ = ScriptRunner(), [], False
    for head, expected in parse_blocks(path.read_text()):
        commands = [line for line in head.splitlines() if line and not line.startswith("#")]
        lines = [line for command in commands[:-1] for line in runner.run(command)]
        output = "\n".join(lines) or "(no output)"
        differ |= output != expected
        written.append(f"{head}\n{output}\n")
    assert written, "a script must end with a line of four dashes"
    text = "\n".join(written)
    if os.environ.get(REWRITE):
        path.write_text(text)
    elif differ:
        assert text == path.read_text()


def test_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 20
