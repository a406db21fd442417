"""Every shipped configuration is valid."""

from pathlib import Path

import pytest

from hamgr.config.load import read

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[3]
SAMPLES = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "etc/examples").rglob("*.toml"))


@pytest.mark.parametrize("sample", SAMPLES)
def test_sample_is_valid_and_has_no_warnings(sample: str) -> None:
    result = read(ROOT / sample)
    assert (result.errors, result.warnings) == ((), ())


def test_first_sample_is_an_application_that_only_lacks_its_installation() -> None:
    result = read(ROOT / "etc/hamgr.toml")
    assert result.errors == ()
    assert [warning.key for warning in result.warnings] == ["app.crm"]
