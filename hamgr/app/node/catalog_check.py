"""Tests the rewritten files of a pgBackRest repository before they replace their copies."""

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import DecodeError, json

from hamgr import programs
from hamgr.app.secrets import AppError
from hamgr.databases.postgresql.pgbackrest.repository import decode_info
from hamgr.databases.postgresql.pgbackrest.settings import PROGRAM

_READ_S = 120.0
# Status codes of `pgbackrest info`
_OK = 0
_NO_BACKUP = 2
_HISTORY = re.compile(r"((\d+\t[0-9A-F]+/[0-9A-F].*|#.*|)\n)+")


@dataclass(frozen=True)
class CatalogCheck:
    """Has pgBackRest read the files as `user`, who could have forged them to attack root."""

    user: str
    key: str = field(repr=False)

    def require_intact(self, stage: Path, copied: Collection[str]) -> None:
        """Raise HamgrError unless a restore could use the catalogs in the directory `stage`.

        `copied` has the paths in the second repository. If a backup is among them, a list without
        backups counts as damage. The directory becomes readable for all; it has no plain secret.
        """
        root = stage / "database"
        if not root.exists():
            return
        for path in (stage, *stage.rglob("*")):
            path.chmod(0o755)
        damaged = [
            *self._damaged_stanzas(root, copied),
            *(each.name for each in root.rglob("*.history") if not self._is_history(root, each)),
            *(each.name for each in root.glob("hamgr/*") if not _is_json(each)),
        ]
        if damaged:
            raise AppError(
                f"the first repository has damage in {damaged[0]}, so the second keeps its former "
                "list of the database's backups",
                "copy the damaged files back from the second repository",
            )

    def _damaged_stanzas(self, root: Path, copied: Collection[str]) -> list[str]:
        text = self._read(root, "info", "--output=json").check().stdout
        codes = {each.name: each.status.code for each in decode_info(text)}
        filled = {
            Path(name).parents[1].name for name in copied if name.endswith("/backup.manifest")
        }
        return [
            f"the .info files of {name}"
            for name in {each.parent.name for each in root.glob("*/*/*.info*")}
            if codes.get(name) not in ((_OK,) if name in filled else (_OK, _NO_BACKUP))
        ]

    def _is_history(self, root: Path, file: Path) -> bool:
        result = self._read(root, "repo-get", str(file.relative_to(root)))
        return result.ok and bool(_HISTORY.fullmatch(result.stdout))

    def _read(self, root: Path, *arguments: str) -> programs.ProgramResult:
        options = ("--no-config", f"--repo1-path={root}", "--repo1-cipher-type=aes-256-cbc")
        return programs.run(
            (PROGRAM, *options, *arguments),
            limit_s=_READ_S,
            environment={**programs.CLEAN_ENVIRONMENT, "PGBACKREST_REPO1_CIPHER_PASS": self.key},
            user=self.user,
            cwd="/",
            errors="replace",
        )


def _is_json(file: Path) -> bool:
    try:
        json.decode(file.read_bytes())
    except (DecodeError, UnicodeError):
        return False
    return True
