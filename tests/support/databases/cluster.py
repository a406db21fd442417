"""A lab whose nodes run a self-electing database with the configuration of its shipped example."""

import itertools
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hamgr.model.types import MILLISECOND
from tests.integration.lab.harness import running_lab
from tests.integration.postgresql import cluster as postgresql
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab import netns
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import CLIENT, VIP, LabError, address
from tests.support.databases.product import PASSWORD, SYSTEM_USER, Product, product

ROOT = "/var/opt"
"""Each node has its own copy of this directory, on a disk of limited size."""
DATA = f"{ROOT}/data"


def example(database: Product) -> str:
    """Return the group of the shipped example, with the lab's addresses and paths."""
    text = (Path(__file__).parents[3] / f"etc/examples/{database.driver}.toml").read_text()
    text = text[text.index("\n[group.") :].replace("10.0.0.", "10.77.1.")
    text = text.replace(f"/etc/hamgr/{database.driver}.password", f"{ROOT}/password")
    text += f'program = "{database.program}"\nuser = "{SYSTEM_USER}"\ndata_directory = "{DATA}"\n'
    return text + _table("parameters", database.parameters)


def _table(name: str, values: Mapping[str, object]) -> str:
    return f"{name} = {{ {', '.join(f'{k} = {json.dumps(v)}' for k, v in values.items())} }}\n"


class Cluster(postgresql.Cluster):
    """Replaces what is specific to PostgreSQL."""

    def __init__(self, lab: Lab, database: Product, stack: ExitStack) -> None:
        self.lab, self.database, self.data = lab, database, DATA
        self.nodes = lab.spec.group_nodes
        self.writers = []
        self._stack, self._numbers = stack, itertools.count(1)

    @contextmanager
    def on(self, node: str) -> Iterator[None]:
        """Enter a node's network, and raise the client library's errors as LabError."""
        try:
            with netns.entered(self.lab.nodes[node].namespace):
                yield
        except self.database.errors as error:
            raise LabError(f"{node}: {error}") from error

    def create_schema(self, node: str = "") -> None:
        def create() -> bool:
            primary = node or self.primary()
            with suppress(LabError), self.on(primary):
                self.database.create_schema(self.path(primary), self.database.port)
                return True
            return False

        self.wait(create, "the client's table")

    def write(
        self, node: str = "", host: str = CLIENT, per_second: float = 10, row_count: int = 0
    ) -> Writer:
        record = self.lab.directory / f"writer-{next(self._numbers)}"
        command = [sys.executable, "-m", "tests.support.databases.writer", self.database.driver]
        command += [self.database.ca_file, address(node, 1) if node else VIP]
        writer = Writer(self.lab.command_on(host, [*command, str(record), str(per_second)]), record)
        self._stack.callback(writer.stop)
        self.writers.append(writer)
        return writer

    def missing(self, node: str, commits: Sequence[Commit]) -> list[Commit]:
        rows = {}
        for writer in {commit.writer for commit in commits}:
            first = min(commit.number for commit in commits if commit.writer == writer)
            with self.on(node):
                rows[writer] = self.database.rows(
                    self.path(node), self.database.port, writer, first
                )
        return [commit for commit in commits if commit.number not in rows[commit.writer]]

    def lost(self) -> list[Commit]:
        commits = self.commits()
        return self.missing(self.primary(), commits)

    def worker(self, node: str) -> int:
        return self._process(node, f"hamgr.databases.{self.database.driver}.worker")

    def _process(self, node: str, text: str) -> int:
        for pid in self.lab.nodes[node].cgroup.below(AGENT).pids():
            with suppress(OSError):
                if text in Path(f"/proc/{pid}/cmdline").read_text():
                    return pid
        raise ProcessLookupError(f"{text} does not run on {node}")


@contextmanager
def running_cluster(driver: str, *, interval_ms: int) -> Iterator[Cluster]:
    """Yield a cluster that has a primary and the writers' table. Replicas may still be joining."""
    database = product(driver)
    with ExitStack() as stack:
        lab = stack.enter_context(
            running_lab(
                driver,
                custom_groups=example(database),
                private_paths=(ROOT,),
                agents=False,
                systemd=True,
                interval=interval_ms * MILLISECOND,
            )
        )
        cluster = Cluster(lab, database, stack)
        cluster.mount_disks(ROOT, "size=1500m,mode=755")
        for node in cluster.nodes:
            database.prepare(cluster.path(node))
            cluster.path(node, f"{ROOT}/password").touch(0o600)
            cluster.path(node, f"{ROOT}/password").write_text(f"{PASSWORD}\n")
        stack.callback(postgresql.save_logs, cluster)
        cluster.start()
        cluster.create_schema()
        yield cluster
