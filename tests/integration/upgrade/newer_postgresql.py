"""Puts PostgreSQL 17 from conda-forge, and Debian 13's pgBackRest, on nodes with Debian 12."""

import re
from pathlib import Path

from tests.integration.install.nodes import Node
from tests.integration.install.system_upgrade import launcher, unpacked
from tests.support import conda

OLD, NEW = 15, 17
_PREFIX = Path(f"/opt/hamgr-test/postgresql-{NEW}")


def shared() -> list[Path]:
    """Return the directories that the nodes need."""
    if not _PREFIX.exists():
        conda.install(_PREFIX, f"postgresql={NEW}")
    return [_PREFIX, unpacked("pgbackrest")]


def install(node: Node) -> None:
    """Install both programs in Debian's layout."""
    node.write(
        "/usr/bin/pgbackrest", launcher(unpacked("pgbackrest"), "/usr/bin/pgbackrest"), 0o755
    )
    node.run(f"ln -sfn {_PREFIX} /usr/lib/postgresql/{NEW}; sync -f /usr")


def remove_column_options(primary: Node, database: str, cluster: str = "main") -> None:
    """Debian's 15.20 gives each column the option pg_attver, which conda-forge's 17.10 rejects."""
    update = "UPDATE pg_attribute SET attoptions = NULL WHERE attrelid >= 16384"
    lock = primary.read(f"/var/lib/postgresql/{OLD}/{cluster}/postmaster.pid").splitlines()
    psql = f"psql -h {lock[4]} -p {lock[3]} -d {database}"
    primary.run(f"cd /; runuser -u postgres -- {psql} -c '{update}'")


def conversion_s(primary: Node) -> float:
    """Return how long the last pg_upgrade and its reindexing took, according to the log."""
    return float(
        re.findall(r"converting .* took ([\d.]+) s$", primary.journal("-t", "hamgr"), re.M)[-1]
    )
