"""What the file calls of a request cost, and what the next request sees on another node."""

import fcntl
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.app.node import caches
from hamgr.app.node.bulk_fill import fill_directory
from hamgr.config.apps.application import Application
from hamgr.drivers.replicated_directory.brick_format import TreeItem, describe
from tests.integration.files.loopback import LoopbackNode, running_volume, shell
from tests.integration.files.transfers import SERVE, running
from tests.unit.config.applications import MINIMAL, SINGLE_SERVER, stored_text, valid

pytestmark = pytest.mark.nightly

CALLS = 200


def segments(node: LoopbackNode, peers: str) -> int:
    """Return how many segments the node has sent to the bricks that a filter of ss selects."""
    sockets = node.run(f"ss -Htin dport = :{node.volume.port} and {peers}")
    return sum(map(int, re.findall(r"data_segs_out:(\d+)", sockets)))


@pytest.mark.affected
def test_next_request_on_any_node_sees_a_change_and_asks_its_own_copy() -> None:
    with running_volume(count=4) as nodes:
        assert not any((each.mount / "session").exists() for each in nodes)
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


@pytest.fixture(scope="module")
def single_clients() -> Iterator[list[LoopbackNode]]:
    with running_volume(("brick",)) as nodes:
        for node in nodes[:2]:
            node.volume = replace(node.volume, single_client=True)
            node.start("mount")
            node.wait_connected()
        yield nodes


def test_single_client_repeats_no_lookup(single_clients: list[LoopbackNode]) -> None:
    n1 = single_clients[0]
    (n1.mount / "present").touch()
    before = segments(n1, "dst 0.0.0.0/0")
    for _ in range(CALLS):
        assert (n1.mount / "present").exists()
        assert not (n1.mount / "absent").exists()
    assert segments(n1, "dst 0.0.0.0/0") - before < CALLS / 2


def test_server_that_has_moved_sees_all_changes(
    single_clients: list[LoopbackNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The former node stands for a server, a scheduler, a restore or an adoption."""
    former, new, _ = single_clients
    monkeypatch.setattr(Application, "home", str(tmp_path))
    profile = f"{SINGLE_SERVER}directory.data = {{}}\n{MINIMAL}"
    before_server = caches.emptying_command(valid(stored_text(profile=profile)).application("crm"))

    def seen() -> str | None:
        return (new.mount / "code").read_text() if (new.mount / "code").exists() else None

    assert seen() is None
    for content in ("first", "other", "a longer one", None, "again"):
        if content:
            (former.mount / "code").write_text(content)
            assert (new.brick / "code").read_text() == content
        else:
            (former.mount / "code").unlink()
        shell(before_server)
        assert seen() == content


def test_single_client_sees_its_own_names_at_once(single_clients: list[LoopbackNode]) -> None:
    mount = single_clients[0].mount
    for name, create in {
        "created": Path.touch,
        "directory": Path.mkdir,
        "linked": lambda path: path.hardlink_to(mount / "created"),
        "renamed": (mount / "linked").rename,
    }.items():
        assert not (mount / name).exists()
        create(mount / name)
        assert (mount / name).exists()


def test_single_client_sees_a_bulk_fill_at_once(
    single_clients: list[LoopbackNode], tmp_path: Path
) -> None:
    """A fill writes to the bricks directly, so the kernel does not learn of the new names."""
    mount = single_clients[0].mount
    target = mount / "filled"
    target.mkdir()

    def items() -> Iterator[TreeItem]:
        yield describe(tmp_path, target.name, 0, tmp_path.stat(), {})
        yield describe(tmp_path, "inner", 1, tmp_path.stat(), {})
        assert not (target / "inner").exists()

    with running(SERVE, *single_clients):
        assert fill_directory(mount, target, items(), 2, None)
        assert (target / "inner").exists()


def test_creating_a_name_that_seems_missing_opens_the_existing_file(
    single_clients: list[LoopbackNode],
) -> None:
    """A starting server opens the schedulers' lock file in this way, before it waits."""
    n1, n2, _ = single_clients
    assert not (n2.mount / "lock").exists()
    with (n1.mount / "lock").open("ab", buffering=0) as held:
        fcntl.flock(held, fcntl.LOCK_SH)
        held.write(b"first")
        with (n2.mount / "lock").open("ab", buffering=0) as other:
            with pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            other.write(b" second")
            assert os.fstat(other.fileno()).st_ino == os.fstat(held.fileno()).st_ino
    assert [(each.brick / "lock").read_bytes() for each in single_clients] == [b"first second"] * 3
