"""`hamgr doctor` warns of the builds of GlusterFS that crash."""

from types import SimpleNamespace

import pytest

from hamgr.drivers.replicated_directory import builds, driver

pytestmark = pytest.mark.quick

AFFECTED = ["11.0-2", "11.1-1", "11.1-3~bpo12+1", "11.1-4build2"]
OTHERS = ["", "10.3-5", "11.1-6", "11.1-6+deb13u1", "11.1-10", "11.2-1", "11.10-1"]


@pytest.mark.parametrize("version", AFFECTED + OTHERS)
def test_only_a_directory_with_copies_gets_the_warning(version, monkeypatch):
    kind = driver.ReplicatedDirectoryDriver
    monkeypatch.setattr(builds, "installed_version", lambda: version)
    monkeypatch.setattr(kind, "missing_prerequisites", lambda services: ())
    plain = SimpleNamespace(key=("g", "plain"), nodes=("n1",))
    copied = SimpleNamespace(key=("g", "copied"), nodes=("n1", "n2", "n3"))
    found = [(each.service, each.is_error) for each in kind.diagnose([plain, copied])]
    assert found == ([(copied.key, False)] if version in AFFECTED else [])
