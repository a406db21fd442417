"""The reference pages of the commands and of the status."""

import runpy
from pathlib import Path

import pytest

from hamgr.status.model import ProblemCode

pytestmark = pytest.mark.quick


DOCS = Path(__file__).parents[3] / "docs"
GENERATOR = DOCS / "generate_cli.py"


def test_reference_page_is_up_to_date() -> None:
    generator = runpy.run_path(str(GENERATOR))
    is_current = generator["PAGE"].read_text() == generator["generate"]()
    assert is_current, "docs/reference/cli.md is stale; run `python docs/generate_cli.py`"


def test_every_problem_code_has_a_troubleshooting_entry() -> None:
    generator = runpy.run_path(str(DOCS / "generate_troubleshooting.py"))
    page = generator["PAGE"].read_text()
    assert page == generator["generate"](), "the page is stale; run `make docs`"
    assert [code for code in ProblemCode if f"## `{code}`" not in page] == []
