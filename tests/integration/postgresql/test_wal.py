"""Tests the search for the end of the WAL on files that a real server wrote."""

import asyncio
import shutil
import subprocess
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.databases.postgresql.programs import parse_lsn
from hamgr.databases.postgresql.wal import EndFinder
from tests.integration.postgresql.cluster import AS_POSTGRES, DEBIAN_VERSION, WAIT_S, programs

pytestmark = pytest.mark.nightly


SEGMENT = 1 << 20
PAGE = 8192


def truncate_at(wal: Path, offset: int) -> None:
    """Leave the WAL as a replica has it that has received only the bytes before `offset`."""
    for file in wal.glob("0" * 7 + "1" + "?" * 16):
        kept = offset - int(file.name[16:], 16) * SEGMENT
        if kept <= 0:
            file.unlink()
        elif kept < SEGMENT:
            file.write_bytes(file.read_bytes()[:kept].ljust(SEGMENT, b"\0"))


async def find_end(finder: EndFinder, replayed: int, received: int | None) -> int:
    finder.reset()
    async with asyncio.timeout(WAIT_S):
        while True:
            if end := await finder.find(replayed, received, SEGMENT):
                return end
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("version", [DEBIAN_VERSION, 18], ids=["debian", "v18"])
def test_incomplete_record_is_not_part_of_the_wal(version: int) -> None:
    with tempfile.TemporaryDirectory(prefix="hamgr-wal-") as data:
        shutil.chown(data, "postgres", "postgres")

        def run(name: str, *arguments: str, text: str = "") -> str:
            argv = [*AS_POSTGRES, str(programs(version) / name), *arguments]
            return subprocess.check_output(argv, input=text, text=True, cwd="/")

        run("initdb", "--no-sync", "--wal-segsize=1", "--auth=trust", data)
        emit = "SELECT pg_logical_emit_message(false, '', repeat('x', {})) AS lsn\n"
        text = "".join(map(emit.format, (1, 2 * SEGMENT, 1, 3 * SEGMENT)))
        output = run("postgres", "--single", "-FD", data, "--wal_keep_size=1GB", text=text)
        replayed, _, before, last = (
            parse_lsn(part.partition('"')[0]) for part in output.split('lsn = "')[1:]
        )
        finder = EndFinder(Mock(bin=programs(version), data=Path(data)))
        for received in (last, last - last % PAGE, last - last % SEGMENT, before + 8, before):
            truncate_at(Path(data, "pg_wal"), received)
            for known in (received, None):
                end = asyncio.run(find_end(finder, replayed, known))
                assert end == (last if received == last else before)
