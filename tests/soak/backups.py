"""PostgreSQL with a `backup` table on installed nodes, and the check of restored data."""

import json
import time
from collections.abc import Iterable
from contextlib import ExitStack
from datetime import datetime
from typing import ClassVar

from hamgr.model.database.backups import BACKUP_ERROR, RECOVERABLE_UNTIL, Period
from hamgr.model.types import SECOND
from hamgr.options.times import format_time
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import Node, Site, wait_for
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import DATABASE, Commit
from tests.lab.spec import LabError
from tests.soak.database import Options
from tests.support import certificates

PASSPHRASE, KEY_FILE = "a passphrase for the test", "/etc/hamgr/backup.key"
TLS = "/etc/pgbackrest-tls"
COPY = "/var/lib/postgresql/copy"
RESTORE_S = 900.0
FREQUENT_JOBS = 'backup.schedule = "every 4m"\nbackup.drill_schedule = "every 9m"\n'
"""Lets the faults of a soak hit backups and drills."""
HOST_UNITS = "pgbackrest-server hamgr-backup-host"
ROWS = "SELECT writer || ' ' || number FROM ledger"


def wrong_commits(rows: Iterable[str], commits: Iterable[Commit], target: float) -> list[Commit]:
    """Return the missing commits from before a Unix time, and the later ones that exist."""
    present, at = set(rows), target * SECOND - (time.time_ns() - time.monotonic_ns())
    return [
        commit
        for commit in commits
        if (
            commit.sent > at
            if f"{commit.writer} {commit.number}" in present
            else commit.acknowledged < at
        )
    ]


class WithBackups(OperatedCluster):
    """A cluster with an encrypted repository."""

    repository: ClassVar[dict[str, str]]
    """The keys of the `backup` table that describe the repository."""

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.write(KEY_FILE, PASSPHRASE, 0o600)

    def configuration(self) -> str:
        return super().configuration() + self.backup_table()

    def backup_table(self) -> str:
        """Return the lines for the end of the service's table."""
        keys = self.repository | {"encryption_key_file": KEY_FILE, "archive_interval": "10s"}
        return "".join(f'backup.{k} = "{v}"\n' for k, v in keys.items())

    def details(self) -> dict[str, str]:
        """Return the primary's details."""
        return dict(self.member(self.holder()).get("details", {}))

    def wait_recoverable(self) -> None:
        """Wait until status says that the present moment can be restored."""
        now = time.time()

        def is_recoverable() -> bool:
            details = self.details()
            end = datetime.fromisoformat(details.get(RECOVERABLE_UNTIL, format_time(0)))
            return BACKUP_ERROR not in details and end.timestamp() >= now

        wait_for(is_recoverable, "the recoverable period to reach the present")

    def periods(self) -> list[Period]:
        """Return the result of `hamgr database backup --list`."""
        listing = json.loads(self.holder().run("hamgr database backup --list --json"))
        return [Period(**each) for each in listing["periods"]]

    def current_rows(self) -> list[str]:
        """Return the writers' rows on the primary."""
        return self.sql(self.holder(), ROWS, database=DATABASE)

    def rows_at(self, target: float) -> list[str]:
        """Return the writers' rows in a copy that is restored to a Unix time. Raises LabError."""
        node = next(each for each in self.others(self.holder()) if each.is_on)
        try:
            command = f"hamgr database restore --to {format_time(target)} --into {COPY}"
            if (result := node.attempt(command, RESTORE_S)).returncode:
                raise LabError(f"{node}: `{command}` has failed: {result.stderr}")
            psql = f'cd /; runuser -u postgres -- psql -XAt -p 5433 {DATABASE} -c "{ROWS}"'
            return node.run(psql).splitlines()
        finally:
            node.run(f"systemctl stop hamgr-copy-5433 || true; rm -rf {COPY}")


class _ClusterNodes(Site):
    """A site without its repository host, which the faults of a soak leave alone."""

    @property
    def nodes(self) -> list[Node]:
        return super().nodes[:3]


class WithRepositoryHost(WithBackups):
    """The fourth machine has the files of etc/examples/repository-host."""

    further_machines = 1
    repository: ClassVar[dict[str, str]] = {
        "repository": "tls://n4/var/lib/pgbackrest",
        "ca_file": f"{TLS}/ca.pem",
        "cert_file": f"{TLS}/host.pem",
        "key_file": f"{TLS}/host.key",
    }

    def __init__(self, site: Site, options: Options, stack: ExitStack) -> None:
        super().__init__(_ClusterNodes(site.name), options, stack)
        self.host = site.nodes[3]

    def install(self) -> None:
        host, folder = self.host, self.site.directory / "certificates"
        folder.mkdir()
        certificates.make_ca(folder)
        for node in (*self.nodes, host):
            certificates.sign(folder, node.name)
            node.write(f"{TLS}/ca.pem", (folder / f"{certificates.CA}.pem").read_text())
            node.write(f"{TLS}/host.pem", (folder / f"{node}.pem").read_text())
            node.write(f"{TLS}/host.key", (folder / f"{node}.key").read_text(), 0o600)
            node.run(f"chown postgres {TLS}/host.key")
        for file in (ROOT / "etc/examples/repository-host").iterdir():
            directory = {".conf": "/etc", ".service": "/etc/systemd/system"}.get(file.suffix)
            text = file.read_text().replace("#repo1", "repo1").replace("PASSPHRASE", PASSPHRASE)
            host.write(
                f"{directory or '/usr/local/bin'}/{file.name}", text, 0o644 if directory else 0o755
            )
        host.run(
            f"pg_dropcluster --stop $(ls /etc/postgresql) main; systemctl enable --now {HOST_UNITS}"
        )
        host.flush()
        super().install()
