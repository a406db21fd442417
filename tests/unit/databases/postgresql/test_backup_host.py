"""The example script for a repository host, with `true` in place of pgBackRest."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.integration.field.support import wait_until

pytestmark = pytest.mark.ci

SCRIPT = Path(__file__).parents[4] / "etc/examples/repository-host/hamgr-backup-host"


def request_backup(repository: Path, name: str) -> None:
    """Write a request as `pgbackrest repo-put` does, and wait for its success."""
    directory = repository / "hamgr"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "partial").write_text(f"{name}\nfull\n2\nn1\n8432\n5432\n/run\n/data\n\n")
    (directory / "partial").rename(directory / "crm.request")
    reply = directory / "crm.reply"
    wait_until(lambda: reply.exists() and reply.read_text() == f"{name} 0\n", name, 30)


def test_backups_continue_after_the_repository_is_emptied(tmp_path: Path) -> None:
    (tmp_path / "pgbackrest").symlink_to("/bin/true")
    repository = tmp_path / "repository"
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    with subprocess.Popen(["sh", SCRIPT, repository, "crm"], env=environment) as host:
        try:
            request_backup(repository, "first")
            shutil.rmtree(repository / "hamgr")
            request_backup(repository, "second")
        finally:
            host.kill()
