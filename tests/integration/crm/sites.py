"""The two hand-written CRMs on installed nodes."""

import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path
from typing import ClassVar

from tests.integration.crm import creme_cache
from tests.integration.drills.crm_site import restore_dump
from tests.integration.install.nodes import Node, wait_for
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql import tryton_cache
from tests.soak.background import repeating
from tests.soak.crm import WEB_VIP, Crm
from tests.soak.database import example

FILES_DISK = "/var/lib/hamgr-files"
_PROXY = 'driver = "haproxy"\n'


class CrmSite(OperatedCluster):
    """A hand-written CRM, to which only an access log is added."""

    packages: ClassVar[tuple[str, ...]] = (
        *("postgresql", "pgbouncer", "haproxy", "nftables", "python3-venv", "curl"),
        *("glusterfs-client", "e2fsprogs", "redis-server"),
    )
    example_name: ClassVar[str]
    job_group: ClassVar[str]
    job_pattern: ClassVar[str]
    """Matches the command lines of the scheduler and of its jobs."""

    def configuration(self) -> str:
        return example(self.example_name).replace(_PROXY, f"{_PROXY}access_log = true\n")

    def create_schema(self, primary: Node) -> None:
        self.create_table(primary)

    def users_node(self) -> Node:
        """Wait until a node has the users' VIP, and return it."""
        return wait_for(lambda: [n for n in self.nodes if n.has_address(WEB_VIP)], "the VIP")[0]

    def last_backend(self, path: str) -> Node:
        """Return the node that has served the latest POST request for a path."""
        pattern, proxy = rf"POST {path}\S* \d+ \d+ ([\d.]+):", self.users_node()
        found = wait_for(lambda: re.findall(pattern, proxy.journal("-t", "haproxy")), "the log")
        return next(node for node in self.nodes if node.address == found[-1])

    def gather(self, node: Node) -> None:
        """Move the database, the users' VIP and the scheduler to one node."""
        for group in ("crm", "web", self.job_group):
            node.run(f"hamgr switchover {group} --to {node} --yes")
        self.wait_healthy()

    def runs_jobs(self, node: Node) -> bool:
        """Whether a node has a process of the scheduler. A power cut begins by freezing them."""
        return bool(node.processes(self.job_pattern)) and node.is_on and not node.is_frozen

    @contextmanager
    def single_scheduler(self) -> Iterator[None]:
        """Fail if two nodes run the scheduler or its jobs at the same time."""

        def watch() -> None:
            for a, b in permutations(filter(self.runs_jobs, self.nodes), 2):
                assert not all(map(self.runs_jobs, (a, b, a))), f"jobs ran on both {a} and {b}"

        wait_for(lambda: any(map(self.runs_jobs, self.nodes)), "the scheduler")
        with repeating(watch, 0.3):
            yield


class TrytonSite(CrmSite, Crm):
    """handwritten/crm.toml with the web client."""

    example_name, job_group, job_pattern = "crm", "scheduler", r"trytond-cron"

    def install(self) -> None:
        tryton_cache.installation(web_client=True)
        super().install()


class CremeSite(CrmSite):
    """handwritten/creme.toml. Its static files and database come from the cache."""

    example_name, job_group, job_pattern = "creme", "jobs", r"creme_job_manager|job_type_registry"
    more_volumes = {FILES_DISK: 512}

    @classmethod
    def shared(cls) -> list[Path]:
        return [Path(f"{creme_cache.installation().environment}:{creme_cache.PREFIX}")]

    def prepare_site(self) -> None:
        password = secrets.token_hex(16)
        self.site.each(lambda node: creme_cache.configure(node, password))
        restore_dump(self.nodes[0], creme_cache.installation().dump, password)
