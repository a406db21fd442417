"""The generated command reference."""

import runpy
from pathlib import Path

GENERATOR = Path(__file__).parents[3] / "docs" / "generate_cli.py"


def test_reference_page_is_up_to_date() -> None:
    generator = runpy.run_path(str(GENERATOR))
    is_current = generator["PAGE"].read_text() == generator["generate"]()
    assert is_current, "docs/reference/cli.md is stale; run `python docs/generate_cli.py`"
