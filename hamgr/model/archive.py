"""The messages with which a node fetches another node's part of a diagnostic archive."""

from msgspec import Struct

COLLECT_S = 240.0
"""The time that a node has to collect its part."""


class NodePaths(Struct, frozen=True):
    """The locations of an agent's files."""

    config: str
    run_dir: str
    state_dir: str


class ArchiveRequest(Struct, frozen=True, kw_only=True):
    """Asks for data from `offset` on. The first request with a random `number` starts the work."""

    number: int
    hours: int
    offset: int = 0


class ArchiveReply(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The next bytes of the encrypted part. A reply with only defaults marks the end."""

    data: bytes = b""
    is_pending: bool = False
    error: str = ""
