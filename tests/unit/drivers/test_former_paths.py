"""The import paths that the manual of version 0.3 gave to the authors of drivers."""

from importlib import import_module

import pytest

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("module", ["driver", "worker"])
@pytest.mark.parametrize("former, current", [("replicated", "runtime"), ("self_electing",) * 2])
def test_former_path_gives_the_same_module(former, current, module):
    found = import_module(f"hamgr.drivers.{former}.{module}")
    assert found is import_module(f"hamgr.databases.{current}.{module}")
