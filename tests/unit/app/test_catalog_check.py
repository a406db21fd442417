"""The test of pgBackRest's catalogs before they replace their copies."""

from pathlib import Path

import pytest

from hamgr import programs
from hamgr.app.node.catalog_check import CatalogCheck
from hamgr.app.secrets import AppError

pytestmark = pytest.mark.quick


def test_random_bytes_in_the_message_of_pgbackrest_are_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (stanza := tmp_path / "database/backup/crm").mkdir(parents=True)
    (stanza / "backup.info").touch()
    output = '[{"name":"crm","status":{"code":99,"message":"no section at line 1: \x02\x1b"}}]'
    monkeypatch.setattr(programs, "run", lambda *_, **__: programs.ProgramResult("", 0, output))
    with pytest.raises(AppError, match="crm"):
        CatalogCheck("postgres", "key").require_intact(tmp_path, ())
