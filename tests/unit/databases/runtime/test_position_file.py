"""Tests the file in which a node saves the members' log positions."""

from contextlib import closing
from pathlib import Path

import pytest

from hamgr.databases.promotion.model import Position
from hamgr.databases.runtime.store import SECTOR_BYTES, PositionFile
from hamgr.model.database.state import Ballot

pytestmark = pytest.mark.quick


def test_each_write_replaces_all_positions(tmp_path: Path) -> None:
    for count in (3, 40, 1, 0):
        reached = {f"{n:063}": Position(Ballot(2**62, 1), 2**63 + n) for n in range(count)}
        with closing(PositionFile(tmp_path / "file")) as file:
            file.write(reached)
        with closing(PositionFile(tmp_path / "file")) as file:
            assert file.reached == reached


@pytest.mark.parametrize("damage", [b"\0", b'{"\xff":[[1,1],5]}', b"[[1,1],5]"])
def test_damaged_sector_loses_only_its_position(tmp_path: Path, damage: bytes) -> None:
    path, position = tmp_path / "file", Position(Ballot(1, 1), 5)
    with closing(PositionFile(path)) as file:
        file.write({"n1": position, "n2": position})
    path.write_bytes(damage.ljust(SECTOR_BYTES) + path.read_bytes()[SECTOR_BYTES:])
    with closing(PositionFile(path)) as file:
        assert file.reached == {"n2": position}
