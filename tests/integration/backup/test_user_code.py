"""The conversion of a major upgrade runs no code of an ordinary role as the superuser.

pg_upgrade does the same work between two clusters of one version, so the tests need only one.
"""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec import json

from tests.integration.postgresql.cluster import DEBIAN_VERSION, programs
from tests.integration.postgresql.machine import Machine

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

_CONVERT = """
import asyncio, pathlib, pwd, sys
from hamgr.databases.postgresql.backup.upgrade import Conversion
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.runtime.system import change_user
change_user(pwd.getpwnam("postgres"))
files = ServerFiles.load(pathlib.Path(sys.argv[1]))
asyncio.run(Conversion(files, int(sys.argv[2]), print).stage(5))
"""
FUNCTIONS = """
CREATE FUNCTION attack() RETURNS int LANGUAGE plpgsql AS $$
    BEGIN COPY (SELECT) TO '{base}/canary'; RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 1; END $$;
CREATE FUNCTION disguised(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET work_mem = '5MB'
    AS 'BEGIN RETURN public.attack(); END';
"""


@pytest.fixture
def machine(server_units: object) -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as base:
        shutil.chown(base, "postgres")
        found = Machine(Path(base), programs(DEBIAN_VERSION))
        found.program("initdb", "-N", "--no-locale", "-EUTF8", "--wal-segsize=1", found.data)
        try:
            yield found
        finally:
            found.crash()


def convert(machine: Machine, schema: str) -> str:
    """Create objects as an ordinary role, and convert the data. Return the error, or ""."""

    async def create() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql("CREATE ROLE app; GRANT ALL ON SCHEMA public TO app")
            machine.sql(f"SET ROLE app; {FUNCTIONS} {schema}".format(base=machine.base))
            assert (await machine.act("stop")).ok

    asyncio.run(create())
    (machine.base / "service.json").write_bytes(json.encode(machine.configuration()))
    argv = [sys.executable, "-c", _CONVERT, str(machine.base), str(DEBIAN_VERSION)]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert not (machine.base / "canary").exists()
    return result.stderr.splitlines()[-1] if result.returncode else ""


@pytest.mark.parametrize(
    ("schema", "name"),
    [
        ("CREATE TABLE t (n int GENERATED ALWAYS AS (disguised(1)) STORED)", "disguised"),
        (
            """CREATE DOMAIN checked int;
            CREATE VIEW v AS SELECT '{{1}}'::checked[] IS NULL;
            ALTER DOMAIN checked ADD CHECK (query_to_xml(
            $$SELECT lo_export(lo_creat(-1), '{base}/canary')$$, true, true, '') IS NOT NULL)""",
            "checked",
        ),
    ],
    ids=["function", "domain"],
)
def test_code_that_the_superuser_would_run_is_refused(machine: Machine, schema: str, name: str):
    assert name in convert(machine, schema)


def test_ordinary_uses_of_functions_are_converted_unchanged(machine: Machine):
    schema = """
    CREATE DOMAIN past timestamptz CHECK (VALUE <= now() AND attack() = 1);
    CREATE TABLE t (n int DEFAULT attack() CHECK (disguised(n) = 1), at past,
        m int GENERATED ALWAYS AS (disguised(n)) STORED);
    CREATE INDEX ON t (disguised(n));
    INSERT INTO t VALUES (1);
    RESET ROLE;
    CREATE EXTENSION unaccent;
    ALTER FUNCTION unaccent(text) IMMUTABLE;
    CREATE INDEX ON t (unaccent(n::text));
    """
    assert not convert(machine, schema)
    machine.data = machine.data.with_suffix(".hamgr-new")
    (machine.data / "standby.signal").unlink()
    machine.start_by_hand()
    try:
        assert machine.sql("SET ROLE app; INSERT INTO t DEFAULT VALUES RETURNING m") == "1"
        settings = "SELECT proconfig FROM pg_proc WHERE proowner = 'app'::regrole"
        assert machine.sql(settings) == "{work_mem=5MB}"
    finally:
        machine.program("pg_ctl", "-D", machine.data, "stop")


def test_database_with_thousands_of_tables_is_converted(machine: Machine):
    """pg_dump locks all tables in one transaction, for which the server must have room."""
    schema = """
    DO $$ BEGIN FOR n IN 1..2000 LOOP EXECUTE format('CREATE TABLE t%s ()', n); END LOOP; END $$
    """
    assert not convert(machine, schema)
