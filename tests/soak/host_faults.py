"""Faults that a host meets over the years, and that may harm only a later start or promotion."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from tests.integration.host.packages import Upgrade
from tests.integration.install.nodes import Node
from tests.lab.spec import LabError
from tests.soak.background import repeating
from tests.soak.database import Database

_MARGIN_BYTES = 16 << 20
"""A file system cannot become smaller than its content, which grows meanwhile."""
_BALLAST_MAX_BYTES = 64 << 20
"""The other fault of a pair may give the file system its full size again."""
_REFILL_S = 0.5


def replaced_packages(database: Database, node: Node) -> Callable[[], object]:
    """Upgrade the server's packages on one node, as unattended-upgrades does."""
    Upgrade(database.site, *database.server_packages).run([node])
    return lambda: None


def full_file_system(path: str, database: Database, _node: Node) -> Callable[[], object]:
    """Keep a file system full on all nodes, because the same program fills it on each."""
    stack = database.cleanup.enter_context(ExitStack())
    for node in database.nodes:
        if node.is_on:
            stack.enter_context(_kept_full(node, path))
    return stack.close


@contextmanager
def _kept_full(node: Node, path: str) -> Iterator[None]:
    """Take all space that is or becomes free. A boot empties /run and /tmp."""
    ballast = os.open(node.memory_file_system(path), os.O_TMPFILE | os.O_WRONLY)

    def fill() -> None:
        space, size = os.fstatvfs(ballast), os.fstat(ballast).st_size
        if 0 < (free := space.f_bavail * space.f_frsize) <= _BALLAST_MAX_BYTES - size:
            with suppress(OSError):  # Another program was faster.
                os.posix_fallocate(ballast, size, free)

    try:
        space = os.fstatvfs(ballast)
        node.resize(path, str((space.f_blocks - space.f_bfree) * space.f_frsize + _MARGIN_BYTES))
        with repeating(fill, _REFILL_S):
            yield
    finally:
        os.close(ballast)
        with suppress(LabError):  # The node is off.
            node.resize(path)
