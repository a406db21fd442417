"""Upgrades the system tables of a member that has joined with a new release series.

A state transfer can bring the tables of an older member, so this follows the join. Source:
"Upgrading Galera Cluster" in the MariaDB documentation.
"""

from pathlib import Path

from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.runtime.system import run
from hamgr.files import write_file

_FRM_VERSION = slice(51, 55)
"""Where a table's definition names the version that wrote it, such as 101119 for 10.11.19."""


async def upgrade_tables(settings: MariadbSettings, server_version: str) -> None:
    """Run mariadb-upgrade on this member alone, if it is needed. Raises ServerError or OSError."""
    data = Path(settings.data_directory)
    major, minor, *_ = server_version.split(".")
    # Unlike mariadb_upgrade_info, this file is part of a state transfer.
    written = int.from_bytes((data / "mysql/proc.frm").read_bytes()[_FRM_VERSION], "little")
    unfinished = data / "hamgr-upgrading"
    if written // 100 < int(major) * 100 + int(minor) or unfinished.exists():
        write_file(unfinished, b"")
        login = (f"--socket={settings.socket}", f"--user={settings.user}")
        await run("mariadb-upgrade", "--no-defaults", *login, "--force", "--skip-write-binlog")
        unfinished.unlink()
