"""Every shipped configuration is complete, and an integration test runs it."""

from pathlib import Path

import pytest

from hamgr.config.load import read

ROOT = Path(__file__).parents[3]
SAMPLES = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "etc").rglob("*.toml"))


@pytest.mark.parametrize("sample", SAMPLES)
def test_sample_is_valid_and_has_no_warnings(sample: str) -> None:
    result = read(ROOT / sample)
    assert (result.errors, result.warnings) == ((), ())


@pytest.mark.parametrize("sample", SAMPLES)
def test_an_integration_test_names_the_sample(sample: str) -> None:
    sources = (path.read_text() for path in (ROOT / "tests/integration").rglob("*.py"))
    assert any(f'"{sample}"' in source for source in sources), (
        "run the sample in a test, as in tests/integration/field/test_samples.py"
    )
