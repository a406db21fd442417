"""Data files that cannot be protected from a power cut are found (rule M32)."""

import errno
from pathlib import Path

import pytest

from hamgr.databases.mariadb import directory
from hamgr.databases.mariadb.directory import DataDirectory

pytestmark = pytest.mark.quick


def create(data: Path, *names: str) -> DataDirectory:
    for name in names:
        (data / name).parent.mkdir(exist_ok=True)
        (data / name).touch()
    return DataDirectory(data)


def fail_with(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def set_synchronous(*_: object, **options: bool) -> None:
        raise OSError(number, "")

    monkeypatch.setattr(directory, "is_synchronous", lambda _: False)
    monkeypatch.setattr(directory, "set_synchronous", set_synchronous)


def test_file_system_without_the_attribute_is_found(tmp_path, monkeypatch):
    data = create(tmp_path, "ibdata1", "crm/contact.ibd", "lost+found/#12", "crm-bin.000001")
    fail_with(monkeypatch, errno.EOPNOTSUPP)
    assert not data.supports_synchronous_files()
    assert {path.name for path in data.make_tablespaces_synchronous()} == {"ibdata1", "crm"}


def test_table_that_is_dropped_meanwhile_is_not_reported(tmp_path, monkeypatch):
    fail_with(monkeypatch, errno.ENOENT)
    assert not create(tmp_path, "crm/contact.ibd").make_tablespaces_synchronous()


def test_tables_in_other_directories_are_found(tmp_path):
    others = "crm/contact.ibd", "crm/#sql-alter-1.isl", ".hamgr-kept-1/old.isl"
    assert create(tmp_path, "crm/mail.isl", *others).external_tables() == ["crm.mail"]
