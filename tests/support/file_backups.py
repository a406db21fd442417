"""An application whose directory and repository are on this machine, for the real restic."""

import os
import pwd
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import Mock, patch

from msgspec import structs

from hamgr.app.node.backup import AppBackupRun, BackupOptions
from hamgr.app.node.repository import AppRepository, SavedConfiguration
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.application import Application
from hamgr.config.apps.profile import MAIN_FILE
from hamgr.config.apps.table import App, AppFiles, StoredApp
from hamgr.model.database.backups import RECOVERABLE_UNTIL
from hamgr.model.database.state import State
from hamgr.model.retention import SHRINKAGE

USER = pwd.getpwnam("nobody")
_PROFILE = f"""
user = "{USER.pw_name}"
health = "/"
directory = {{ uploads = {{}}, sessions = {{ backup = false }} }}
"""


def reports_shrinkage(lines: list[str]) -> bool:
    """Return whether the output of a backup job has the value that raises the alert."""
    return any(line.startswith(f"hamgr-value {SHRINKAGE}=") for line in lines)


@dataclass
class SavedApplication:
    """`mount` must be a mount point, and `storage` an existing directory."""

    mount: Path
    storage: Path
    site: int = 0
    version: str = "1.0"
    interval: str = "5m"
    retention: str = "14d"
    profile: str = _PROFILE
    point_retention: str = "0d"
    """With points, what expires would depend on the day of the week."""
    archive: dict[str, str] = field(default_factory=lambda: {RECOVERABLE_UNTIL: "now"})
    """The details that the database's primary reports."""
    secrets = AppSecrets(copies={"/key": os.urandom(16).hex()})

    @property
    def uploads(self) -> Path:
        return self.mount / "uploads"

    @property
    def app(self) -> Application:
        backup = {"repository": str(self.storage), "encryption_key_file": "/key"}
        backup["retention"] = self.retention
        backup["point_retention"] = self.point_retention
        table = App(profile="own", files=AppFiles(mount=str(self.mount)))
        return Application(
            name="crm",
            table=structs.replace(table, backup={**backup, "files_interval": self.interval}),
            state=StoredApp(site=self.site),
            texts={MAIN_FILE: self.profile},
            nodes={},
        )

    def repository(self) -> AppRepository:
        assert self.app.backup is not None
        return AppRepository(self.app.backup, self.secrets.copies, self.app)

    def job(self) -> AppBackupRun:
        return AppBackupRun(self.app, self.secrets)

    def back_up(self, *arguments: str) -> list[str]:
        saved = SavedConfiguration(
            app="crm",
            document=str(self.site),
            secrets=self.secrets,
            files={},
            version=self.version,
            packages={},
        )
        primary = Mock(state=State.PRIMARY, details=self.archive)
        status = Mock(snapshot=None, databases={"crm-db": {"database": Mock(members=[primary])}})
        with (
            patch("hamgr.app.node.repository.require_mounted"),
            patch("hamgr.client.agent.status", return_value=status),
        ):
            return list(self.job().run(saved, BackupOptions.parse(arguments)))
