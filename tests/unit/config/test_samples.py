"""Every shipped configuration is valid and has no warnings."""

from pathlib import Path

import pytest

from hamgr.config.load import read

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[3]
SAMPLES = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "etc").rglob("*.toml"))


@pytest.mark.parametrize("sample", SAMPLES)
def test_sample_is_valid_and_has_no_warnings(sample: str) -> None:
    result = read(ROOT / sample)
    assert (result.errors, result.warnings) == ((), ())
