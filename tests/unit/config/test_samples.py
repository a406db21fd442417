"""Every shipped configuration is complete, and an integration test runs it."""

import re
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


@pytest.mark.parametrize("sample", SAMPLES)
def test_an_integration_test_names_the_sample(sample: str) -> None:
    paths = (*(ROOT / "tests/integration").rglob("*.py"), *(ROOT / "tests/soak").glob("*.py"))
    use = re.compile(rf'"{sample}"|\bexample(\(|_name.* = )"{Path(sample).stem}"')
    assert any(use.search(path.read_text()) for path in paths), (
        "run the sample in a test, as in tests/integration/field/test_samples.py"
    )
