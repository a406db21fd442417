"""Damage to the first repository, with real pgBackRest and rclone."""

from pathlib import Path

import pytest

from hamgr.adapters.rclone import ObjectStore
from hamgr.app.node.catalog_check import CatalogCheck
from hamgr.app.node.second_repository import SecondRepository
from hamgr.app.secrets import AppError
from tests.integration.backup import postgresql_server as postgresql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
machine = postgresql.machine


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@postgresql.in_event_loop
async def test_damage_does_not_reach_the_second_repository(machine: postgresql.BackedUp) -> None:
    database = machine.directory("repository/database")
    machine.backup["repository"] = str(database)
    async with machine.backed_up():
        machine.insert(1)
        assert await machine.restore(None) == ""  # This begins a timeline, which has a history.
        assert await machine.job("backup")
    (machine.directory("repository/application") / "config").write_text("identity")
    second = machine.directory("second")
    check = CatalogCheck("postgres", machine.secrets["encryption_key_file"])
    copy = SecondRepository(*map(ObjectStore.directory, (machine.repository, second)), check)
    copy.prove()
    before = contents(second)
    for path in database.rglob("*.zst"):
        path.write_bytes(path.read_bytes() + b"damage")
    for pattern in ("backup.info*", "archive.info*", "0*.history", "hamgr/*"):
        intact = {path: path.read_bytes() for path in database.rglob(pattern)}
        assert intact, pattern
        for path, content in intact.items():
            path.write_bytes(content[:20] + bytes(4) + content[24:])
        with pytest.raises(AppError):
            copy.update()
        assert contents(second) == before
        for path, content in intact.items():
            path.write_bytes(content)
