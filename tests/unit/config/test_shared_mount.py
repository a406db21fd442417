"""The keys of the drivers that mount a file system, in the example that uses one."""

from pathlib import Path

import pytest

from hamgr.config.load import parse

pytestmark = pytest.mark.quick


SAMPLE = (Path(__file__).parents[2] / "integration/handwritten/creme.toml").read_text()


def test_example_is_valid():
    result = parse(SAMPLE)
    assert (result.errors, result.warnings) == ((), ())


@pytest.mark.parametrize("path", ["files", "/", "/srv/files/", "/srv/../files", "/srv/my files"])
@pytest.mark.parametrize("driver", ["replicated-directory", "shared-mount"])
def test_path_must_be_as_the_kernel_lists_it(path, driver):
    sample = SAMPLE.replace("replicated-directory", driver)
    [error] = parse(sample.replace('"/srv/files"', f'"{path}"')).errors
    assert "path" in str(error)
