"""Test the errors that are raised when the boot files cannot be built."""

import pytest

from tests.integration.vm import kit

pytestmark = pytest.mark.nightly


def test_error_names_the_package_of_a_missing_program(monkeypatch) -> None:
    monkeypatch.setattr(kit, "PROGRAMS", {"sh": "dash", "no-such-emulator": "qemu-none"})
    with pytest.raises(kit.BootFilesError, match="not installed: qemu-none$"):
        kit.kit()


def test_error_names_a_package_that_cannot_be_downloaded(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(kit, "CACHE", tmp_path)
    monkeypatch.setattr(kit, "KERNEL", "no-such-kernel")
    monkeypatch.setattr(kit, "PROGRAMS", {})
    with pytest.raises(kit.BootFilesError, match="no-such-kernel"):
        kit.kit()
    assert list(tmp_path.iterdir()) == []
