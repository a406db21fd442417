"""Run the placement cases in cases/*.txt and compare their output with the expected output.

Each case consists of commands (see interpreter.py), a line `----`, and the expected output. With
HAMGR_REWRITE=1 the test writes the actual output to the files, for review as a diff.
"""

import os
import re
from pathlib import Path

import pytest

from tests.unit.engine.script_runner import REWRITE, parse_blocks
from tests.unit.placement.interpreter import CASES, Case

pytestmark = pytest.mark.quick


PAGE = Path(__file__).resolve().parents[3] / "docs/developer/placement.md"


@pytest.mark.parametrize("path", CASES, ids=lambda path: path.stem)
def test_case_output_matches(path: Path) -> None:
    case, rendered = Case(), []
    for head, _ in parse_blocks(path.read_text()):
        commands = [line for line in head.splitlines() if line and not line.startswith("#")]
        output_lines = [line for command in commands[:-1] for line in case.run(command)]
        rendered.append("\n".join([head, *(output_lines or ["nothing"]), ""]))
    text = "\n".join(rendered)
    if os.environ.get(REWRITE):
        path.write_text(text)
    else:
        assert text == path.read_text()


def test_cases_are_found() -> None:
    assert sum(len(parse_blocks(path.read_text())) for path in CASES) >= 60


def test_manual_samples_appear_in_cases() -> None:
    cases = "\n".join(path.read_text() for path in CASES)
    samples = re.findall(
        r"^```\n\$ hamgr [^\n]+\n(.*?)\n```$", PAGE.read_text(), re.MULTILINE | re.DOTALL
    )
    assert len(samples) >= 8
    assert [sample for sample in samples if sample not in cases] == []
