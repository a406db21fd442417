"""Bricks that hamgr has written directly work in real GlusterFS, and partial work never counts."""

import os
import pwd
import shutil
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hamgr.app.node import mirror
from hamgr.app.node.manifest import scan
from hamgr.app.node.mirror import Mirror, as_user
from hamgr.drivers.replicated_directory import brick_format, bulk, marking, transfer, worker
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles
from hamgr.drivers.replicated_directory.volume import FILL, INCOMING, SEED
from tests.integration.files.loopback import USER, LoopbackNode, running_volume, shell
from tests.integration.files.transfers import RECEIVE_SEED, SERVE, running
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[LoopbackNode]]:
    monkeypatch.setattr(mirror, "FILES_MIN", 10)
    monkeypatch.setattr(transfer, "_SEGMENT_BYTES", 10_000)
    with running_volume() as started:
        yield started


def create_tree(top: Path) -> Path:
    for name in "abcdef":
        (top / name / "sub").mkdir(parents=True)
        for path in ("one", "two", "sub/three"):
            (top / name / path).write_text(f"{name}/{path}")
    (top / "large").write_bytes(os.urandom(1 << 20) + bytes(1 << 20) + b"end")
    (top / os.fsdecode(b"odd\xff\n")).touch()
    (top / "link").symlink_to("large")
    for path in top.rglob("*"):
        os.utime(path, ns=(0, 10**18 + 123456789), follow_symlinks=False)
    return top


def described(top: Path) -> dict[str, object]:
    readers = {stat.S_IFREG: Path.read_bytes, stat.S_IFLNK: Path.readlink, stat.S_IFDIR: bool}
    return {
        path: (status.st_mode, hash(readers[stat.S_IFMT(status.st_mode)](top / path)))
        for path, status in scan(top)
    }


def heal(nodes: list[LoopbackNode]) -> None:
    """Start the third brick, and wait until it lacks nothing."""
    nodes[2].start("brick")
    nodes[0].wait_connected()

    def is_healed() -> bool:
        return not any(node.backlog() for node in nodes)

    for node in nodes[:2]:
        node.start("heal")
    wait_for(is_healed, "the healing", 240)


def replace_third(nodes: list[LoopbackNode]) -> None:
    nodes[2].kill()
    shell(f"cd {nodes[2].directory}; rm -r brick indices; mkdir -p indices brick/.glusterfs")
    for node in nodes[:2]:
        with node.entered() as volume:
            marking.mark_empty(volume, "n3")


def mirror_to(node: LoopbackNode, old: Path) -> Mirror:
    return Mirror(old, node.mount / "data", pwd.getpwnam(USER), "t", is_replicated=True)


@pytest.mark.affected
def test_adopted_files_reach_all_copies_without_passing_the_mount(nodes, tmp_path, monkeypatch):
    n1, n2, n3 = nodes
    old = create_tree(tmp_path / "old")
    with monkeypatch.context() as patch:
        patch.delattr(Mirror, "_copy")
        with running(SERVE, *nodes):
            mirror_to(n1, old).update()
        patch.setattr(mirror, "current_files", lambda *_: CurrentFiles(n1.brick, n1.volume))
        patch.setattr(CurrentFiles, "verify", lambda _: None)
        second = mirror_to(n1, old)
        second.update()
    for top in (n1.brick, n2.brick, n3.brick, n2.mount):
        assert described(top / "data") == described(old)
        assert (top / "data/a/one").stat().st_mtime_ns == (old / "a/one").stat().st_mtime_ns
        assert not (top / FILL).exists()
    flags = shell(f"find {n3.brick} -type f,d ! -name 'odd*' -exec lsattr -d {{}} +")
    assert all("S" in line.split()[0] for line in flags.splitlines())

    n3.kill("brick")
    (old / "a/one").write_text("changed")
    shutil.rmtree(old / "b")
    second.update(is_final=True)
    monkeypatch.setattr(bulk, "_CONNECT_S", 0)
    with pytest.raises(ConnectionError):
        bulk.fill(n1.mount, [], n1.mount / "other")
    for top in (old, n1.mount / "data"):
        (top / "c").rename(top / "d/moved")
    heal(nodes)
    assert described(n3.brick / "data") == described(old)


def test_fill_that_one_copy_has_not_placed_is_not_published(nodes, tmp_path):
    old = create_tree(tmp_path / "old")
    failure = "bulk.StagedTree.place = lambda *_: open('/missing')"
    with running(SERVE, *nodes[:2]), running(failure + SERVE, nodes[2]):
        mirror_to(nodes[0], old).update()
    for node in nodes:
        assert described(node.brick / "data") == described(old)
        assert not (node.directory / INCOMING).exists()


def assert_only_data_uses_space(node: LoopbackNode) -> None:
    assert not [*node.brick.glob(".hamgr-*")]
    assert not (node.directory / INCOMING).exists()
    assert not shell(f"find {node.brick}/.glusterfs/??/ -type f -links 1")


@pytest.mark.parametrize("victim", [0, 2], ids=["sender", "receiver"])
def test_crash_during_the_placement_leaves_no_files_behind(nodes, tmp_path, victim):
    old = create_tree(tmp_path / "old")
    crash = """
def merge(source, *rest, original=bulk.brick_format._merge):
    original(source, *rest) if source.name != "tree" else bulk.os._exit(1)
bulk.brick_format._merge = merge
"""
    others = [node for node in nodes if node is not nodes[victim]]
    with ThreadPoolExecutor() as pool, running(SERVE, *others):
        with running(crash + SERVE, nodes[victim]):
            copying = pool.submit(mirror_to(nodes[0], old).update)
        with running(SERVE, nodes[victim]):
            copying.result()
    with running(SERVE, *nodes):
        Mirror(old, nodes[0].mount / "next", pwd.getpwnam(USER), "t", is_replicated=True).update()
    for node in nodes:
        node.start("heal")
    wait_for(lambda: not any(node.backlog() for node in nodes), "the healing", 60)
    for node in nodes:
        assert described(node.brick / "data") == described(old)
        assert_only_data_uses_space(node)


def test_interrupted_fill_is_removed_although_a_copy_is_offline(nodes, monkeypatch):
    n1, n2, n3 = nodes
    (n1.mount / FILL).mkdir(0o700)
    create_tree(n1.mount / FILL / "placed")
    n1.kill()
    monkeypatch.setattr(bulk, "_CONNECT_S", 0)
    wait_for(lambda: bulk.lacks_copy(n2.mount), "the loss of the copy")
    with pytest.raises(ConnectionError):
        bulk.fill(n2.mount, [], n2.mount / "data")
    assert_only_data_uses_space(n3)


@pytest.mark.affected
def test_user_can_neither_order_nor_read_a_transfer(nodes):
    mount = nodes[0].mount
    with transfer.new_transfer(mount / FILL, transfer.TransferOrder()), as_user(pwd.getpwnam(USER)):
        with pytest.raises(PermissionError):
            os.listdir(mount / FILL)
        (mount / SEED).mkdir()
        with pytest.raises(PermissionError):
            os.setxattr(mount / SEED, transfer._ORDER, b"{}")
    assert not worker._transfers(nodes[0].directory)


def test_seeded_copy_gets_what_changed_during_the_reading(nodes, monkeypatch):
    n1, n2, n3 = nodes
    data = create_tree(n1.mount / "data")
    os.link(data / "large", data / "hard")
    replace_third(nodes)
    order = [name for name in os.listdir(n2.brick / "data") if len(name) == 1]
    read, deleted, current, unread, hidden, last = (data / name for name in order)

    def change() -> None:
        (read / "sub").rename(unread / "seen twice")
        (read / "one").rename(unread / "file seen twice")
        hidden.rename(read / "never seen")
        (unread / "one").rename(read / "file never seen")
        (deleted / "one").rename(last / "two")
        shutil.rmtree(deleted)
        current.rename(last / "moved while read")
        (read / "two").write_text("X/two")
        (last / "temporary").touch()

    def read_brick(*arguments, original=brick_format.read_brick, **options):
        for item in original(*arguments, **options):
            yield item
            if getattr(item, "name", b"") == current.name.encode():
                change()
        (last / "temporary").unlink()

    monkeypatch.setattr(brick_format, "read_brick", read_brick)
    with running(RECEIVE_SEED, n3), running(SERVE, n1), n2.entered() as volume:
        request = n2.brick / SEED
        wait_for(lambda: request.exists() and transfer._ORDER in os.listxattr(request), "the order")
        bulk.serve(volume)
    seeded = (n3.brick / "data/large").stat()
    assert described(n3.brick / "data") != described(data)
    heal(nodes)
    assert described(n3.brick / "data") == described(n2.brick / "data")
    assert not deleted.exists()
    assert (n3.brick / "data/hard").stat().st_ctime_ns == seeded.st_ctime_ns
    n2.kill("brick")
    (unread / "seen twice/three").write_text("needs the new copy")


def test_copy_is_not_seeded_from_one_that_has_missed_a_write(nodes):
    n1, n2, n3 = nodes
    (n1.mount / "file").write_text("old")
    n2.kill("brick")
    (n1.mount / "file").write_text("new")
    n2.start("brick")
    replace_third(nodes)
    with running(SERVE, n1, n2, waits=False), running(RECEIVE_SEED, n3):
        pass
    assert not n3.contents()
    assert not (n3.directory / "seed").exists()


def test_seed_ends_when_the_volume_needs_the_new_copy(nodes):
    n1, n2, n3 = nodes
    replace_third(nodes)
    patient = "sys.modules[bulk.Transfer.__module__].ANSWER_S = 1000\n"
    with running(patient + RECEIVE_SEED, n3):
        request = n1.brick / SEED
        wait_for(lambda: request.exists() and transfer._ORDER in os.listxattr(request), "the order")
        n2.kill()
    assert not (n3.directory / "seed").exists()


def test_one_host_with_an_untested_version_prevents_fill_and_seed(nodes, tmp_path, monkeypatch):
    n1, n2, n3 = nodes
    untested = "bulk.brick_format.TESTED_VERSIONS = ()\n"
    old = create_tree(tmp_path / "old")
    monkeypatch.delattr(transfer.Transfer, "send")
    with running(SERVE, n1, n2, waits=False), running(untested + SERVE, n3):
        mirror_to(n1, old).update()
    assert described(n3.brick / "data") == described(old)
    replace_third(nodes)
    with running(SERVE, n1, n2, waits=False), running(untested + RECEIVE_SEED, n3):
        pass
    assert not n3.contents()
