"""A hand-written PostgreSQL group with poolers, backups, and indexes that need a collation."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import psycopg

from hamgr.options.times import format_time
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import STORAGE, Node, wait_for
from tests.integration.postgresql.pooled import Pooled
from tests.integration.postgresql.writer import DATABASE, Commit, conninfo
from tests.integration.upgrade.newer_postgresql import NEW, OLD
from tests.lab import netns
from tests.soak.background import repeating
from tests.soak.database import Options

OPERATION_S = 1200
OPTIONS = Options(
    timing="1s",
    keys=f'version = {OLD}\nbackup = {{ repository = "{STORAGE}/backups" }}\n',
)
UPGRADE = f"hamgr database upgrade --to {NEW} --yes"
_WORDS = (
    "CREATE COLLATION german (provider = icu, locale = 'de')",
    "CREATE TABLE words (word text COLLATE german PRIMARY KEY)",
    "INSERT INTO words SELECT md5(n::text) FROM generate_series(1, 1000) AS n",
    "GRANT SELECT ON words TO PUBLIC",
)
_FOUND = """
SELECT count((SELECT 1 FROM words WHERE word = md5(n::text))) FROM generate_series(1, 1000) AS n
"""
_OUTDATED = """
SELECT collname FROM pg_collation
WHERE collnamespace = 'public'::regnamespace AND collversion <> pg_collation_actual_version(oid)
"""


class Upgradable(Pooled):
    """The cluster of the tests of PostgreSQL's and Debian's upgrades."""

    def prepare_site(self) -> None:
        self.nodes[0].run(f"install -d -o postgres {STORAGE}/backups")

    def create_schema(self, primary: Node) -> None:
        super().create_schema(primary)
        self.sql(primary, *_WORDS, database=DATABASE)

    def version(self, node: Node) -> int:
        return int(self.sql(node, "SHOW server_version_num")[0]) // 10000

    def index_file(self, node: Node) -> list[str]:
        """Return a value that changes when the index with the ICU collation is rebuilt."""
        return self.sql(node, "SELECT pg_relation_filenode('words_pkey')", database=DATABASE)

    @contextmanager
    def searched(self) -> Iterator[None]:
        """Fail if a client can use an outdated index during the block, or right after it."""
        answers = list[object]()

        def search() -> None:
            with (
                suppress(psycopg.OperationalError),
                netns.entered(self.site.switch),
                psycopg.connect(conninfo(VIP), options="-c enable_seqscan=off") as session,
            ):
                found = session.execute(_FOUND).fetchall()
                answers.append((found, session.execute(_OUTDATED).fetchall()))

        with repeating(search, 0.05):
            yield
            count = len(answers)
            wait_for(lambda: len(answers) > count + 1, "a search")
        assert [each for each in answers if each != ([(1000,)], [])] == []

    def wait_replicated(self, commits: Sequence[Commit], version: int) -> None:
        """Wait for a healthy cluster in which each member has this version and these commits."""
        self.wait_healthy()
        assert {self.version(node) for node in self.nodes} == {version}
        wait_for(lambda: not any(self.missing(n, commits) for n in self.nodes), "all commits")

    def mark(self, word: str) -> str:
        """Insert a word, and return a time at which it was the last one."""
        self.sql(
            self.holder(),
            f"INSERT INTO words VALUES ('-{word}') ON CONFLICT DO NOTHING",
            database=DATABASE,
        )
        time.sleep((at := math.ceil(time.time())) + 1 - time.time())
        return format_time(at)

    def restore(self, at: str) -> set[str]:
        """Restore the database, and return the words of `mark`."""
        self.nodes[0].run(f"hamgr database restore --to {at} --yes", OPERATION_S)
        query = "SELECT substr(word, 2) FROM words WHERE starts_with(word, '-')"
        return set(self.sql(self.holder(), query, database=DATABASE))
