"""The test of new settings considers the size of the real server's WAL files."""

import multiprocessing
import os
import pwd
import subprocess
import tempfile
from concurrent.futures import ProcessPoolExecutor

import pytest

from hamgr.databases.postgresql.layout import find_layout
from hamgr.databases.postgresql.scratch import find_errors
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.drivers.settings import ServiceConfig

pytestmark = pytest.mark.nightly


def errors(segment_mb: int, min_wal_size: str) -> list[str]:
    os.setuid(pwd.getpwnam("postgres").pw_uid)
    os.chdir("/")
    with tempfile.TemporaryDirectory() as data:
        parameters = {"min_wal_size": min_wal_size}
        settings = PostgresqlSettings(data_directory=data, parameters=parameters)
        initdb = find_layout(settings).bin / "initdb"
        subprocess.run([initdb, "--no-sync", f"--wal-segsize={segment_mb}", data], check=True)
        service = ServiceConfig(group="crm", name="db", driver="postgresql", settings=settings)
        return [each.cause for each in find_errors(service, None)]


@pytest.mark.parametrize(("segment_mb", "size", "count"), [(1, "5MB", 0), (32, "48MB", 1)])
def test_min_wal_size_needs_two_files(segment_mb: int, size: str, count: int) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        found = child.submit(errors, segment_mb, size).result()
    assert ["min_wal_size" in each for each in found] == [True] * count
