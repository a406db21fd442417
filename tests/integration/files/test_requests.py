"""What the file calls of a request cost, and what the next request sees on another node."""

import fcntl
import re
import time

import pytest
from msgspec.structs import replace

from hamgr.drivers.replicated_directory.volume import CACHE_S
from tests.integration.files.loopback import LoopbackNode, running_volume

pytestmark = pytest.mark.nightly

CALLS = 200


def segments(node: LoopbackNode, peers: str) -> int:
    """Return how many segments the node has sent to the bricks that a filter of ss selects."""
    sockets = node.run(f"ss -Htin dport = :{node.volume.port} and {peers}")
    return sum(map(int, re.findall(r"data_segs_out:(\d+)", sockets)))


@pytest.mark.affected
def test_next_request_on_any_node_sees_a_change_and_asks_its_own_copy() -> None:
    with running_volume(count=4) as nodes:
        # The second and third versions differ only in their contents.
        for number, size in enumerate((10, 100_000, 100_000, 5)):
            content = bytes([number]) * size
            with (nodes[number].mount / "session").open("wb") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(content)
            assert all((each.mount / "session").read_bytes() == content for each in nodes)
        for node in nodes[:2]:
            before = segments(node, f"not dst {node.address}")
            with (node.mount / "session").open("rb", buffering=0) as session:
                for _ in range(CALLS):
                    session.seek(0)
                    assert session.read(100) == content
            assert segments(node, f"not dst {node.address}") - before < CALLS / 2


def test_single_client_caches_until_the_next_node_has_waited() -> None:
    with running_volume(("brick",)) as (n1, n2, _):
        for node in (n1, n2):
            node.volume = replace(node.volume, single_client=True)
            node.start("mount")
            node.wait_connected()
        for content in ("first", "other", "a longer one"):
            (n1.mount / "code").write_text(content)
            assert (n2.brick / "code").read_text() == content
            time.sleep(CACHE_S + 0.05)  # The start of a server waits for as long.
            assert (n2.mount / "code").read_text() == content
        before = segments(n2, "dst 0.0.0.0/0")
        for _ in range(CALLS):
            (n2.mount / "code").stat()
        assert segments(n2, "dst 0.0.0.0/0") - before < CALLS / 2
