"""The comparison of the copies repairs or reports damage, and ignores work in progress."""

import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from hamgr.drivers.replicated_directory import check, check_state
from hamgr.drivers.replicated_directory.check_state import ComparisonState
from tests.integration.files.loopback import LoopbackNode, running_volume
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

Nodes = list[LoopbackNode]


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with running_volume(("brick", "heal", "mount")) as running:
        # A heal process changes the top directory once after its start, and the comparison leaves a
        # changing entry to the next pass.
        wait_for(
            lambda: all(any(node.brick.glob(".glusterfs-anonymous-*")) for node in running),
            "the start of the heal processes",
        )
        yield running


def compare(node: LoopbackNode) -> ComparisonState:
    with node.entered() as volume:
        check.check(volume)
    return check_state.load(node.directory)


def reported(nodes: Nodes) -> set[bytes]:
    with ThreadPoolExecutor() as pool:
        return {path for state in pool.map(compare, nodes) for path in state.differing}


@pytest.mark.affected
def test_damage_is_repaired_by_the_majority_or_reported(nodes: Nodes) -> None:
    n1, n2, n3 = nodes
    (n1.mount / "tree/inner").mkdir(parents=True)
    names = ("flipped\udcff", "longer", "empty", "missing", "no-id", "tree/inner/file", "hopeless")
    expected = dict.fromkeys(names, b"right" * 1000)
    for name, content in expected.items():
        (n1.mount / name).write_bytes(content)
    (n1.mount / "link").symlink_to("/dev/zero")
    (n1.mount / "root").symlink_to("/")
    os.mkfifo(n1.mount / "pipe")

    flipped = n1.brick / names[0]
    before = flipped.stat()
    flipped.write_bytes(b"right" * 999 + b"wrong")
    os.utime(flipped, ns=(before.st_atime_ns, before.st_mtime_ns))
    (n2.brick / "longer").write_bytes(b"wrong" * 2000)
    (n3.brick / "empty").write_bytes(b"")
    (n1.brick / "missing").unlink()
    os.removexattr(n2.brick / "no-id", "trusted.gfid")
    shutil.rmtree(n3.brick / "tree")
    for node in nodes:
        (node.brick / "hopeless").write_text(node.name)

    assert reported(nodes) == {b"hopeless"}
    assert check_state.load(n1.directory).finding(n1.volume, time.time())
    wait_for(lambda: not any(node.backlog() for node in nodes), "the healing")
    for node in nodes:
        assert node.contents() == expected | {"hopeless": node.name.encode()}

    (n2.mount / "hopeless").write_text("restored")
    shutil.rmtree(n1.directory / "outvoted", ignore_errors=True)
    assert not compare(n1).finding(n1.volume, time.time())


def test_new_file_regains_the_id_that_one_copy_has_lost(nodes: Nodes) -> None:
    n1, n2, _ = nodes
    with n1.entered() as volume, ExitStack() as stack:
        comparison = check._CopyComparison(volume, stack)
        (n1.mount / "file").write_text("content")
        os.removexattr(n2.brick / "file", "trusted.gfid")
        # Compare across the moment at which a brick stops regarding the file as being created.
        time.sleep(0.5)
        ends_at = time.monotonic() + 1.5
        while time.monotonic() < ends_at:
            comparison.is_suspect(Path("file"))
    assert len({os.getxattr(node.brick / "file", "trusted.gfid") for node in nodes}) == 1


def test_file_that_was_replaced_on_one_disk_is_repaired_or_reported(nodes: Nodes) -> None:
    n1, n2, _ = nodes
    (n1.mount / "file").write_text("content")
    # A replacement on the disk leaves the former content under the file's ID.
    (n2.brick / "file").unlink()
    (n2.brick / "file").write_text("other")
    assert b"file" in reported(nodes) or n2.contents() == {"file": b"content"}


def test_different_ids_are_reported_and_not_marked(nodes: Nodes) -> None:
    n1, n2, _ = nodes
    (n1.mount / "file").write_text("content")
    (n2.brick / "file").unlink()
    (n2.brick / "file").write_text("content")
    os.setxattr(n2.brick / "file", "trusted.gfid", os.urandom(16))
    assert reported(nodes) == {b"file"}
    assert not any(node.backlog() for node in nodes)


def test_damaged_modes_and_owners_are_repaired(nodes: Nodes) -> None:
    def access(node: LoopbackNode) -> list[tuple[int, int, int]]:
        found = ((node.brick / name).lstat() for name in ("", "directory", "file", "link"))
        return [(each.st_mode, each.st_uid, each.st_gid) for each in found]

    n1, n2, _ = nodes
    (n1.mount / "directory").mkdir()
    (n1.mount / "file").write_text("content")
    (n1.mount / "link").symlink_to("file")
    expected = access(n1)
    n1.brick.chmod(0o777)
    (n1.brick / "file").chmod(0)
    os.chown(n1.brick / "directory", 5, -1)
    os.lchown(n2.brick / "link", -1, 5)
    assert not compare(n1).finding(n1.volume, time.time())
    assert [*map(access, nodes)] == [expected] * 3


def test_only_good_content_survives_a_damaged_majority(nodes: Nodes) -> None:
    n1, n2, n3 = nodes
    (n1.mount / "file").write_text("right")
    for node in (n1, n3):
        (node.brick / "file").write_text("wrong")
    disk = shutil.disk_usage(n1.disk)
    with (n1.disk / "filler").open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, disk.total * 82 // 100 - disk.used)
    assert compare(n1).differing == (b"file",)
    assert (n2.brick / "file").read_text() == "right"
    (n1.disk / "filler").unlink()

    state = compare(n1)
    kept = n1.directory / "outvoted"
    assert [each.read_text() for each in kept.glob("*/file")] == ["right"]
    assert not kept.stat().st_mode & 0o077
    assert not state.differing
    assert state.finding(n1.volume, time.time())
    shutil.rmtree(kept)
    assert not check_state.load(n1.directory).finding(n1.volume, time.time())


def test_repairs_go_on_however_many_files_have_been_kept(nodes: Nodes) -> None:
    n1, n2, _ = nodes
    kept = n1.directory / "outvoted"
    kept.mkdir()
    for number in range(2000):
        (kept / str(number)).touch()
    (n1.mount / "file").write_text("right")
    (n2.brick / "file").write_text("wrong")
    assert not compare(n1).differing
    assert (n2.brick / "file").read_text() == "right"


def test_outdated_copy_brings_back_neither_a_file_nor_its_content() -> None:
    with running_volume() as nodes:
        n1, _, n3 = nodes
        (n1.mount / "tree").mkdir()
        for name in ("deleted", "changed", "replaced", "moved", "tree/file"):
            (n1.mount / name).write_text(name)
        n3.kill("brick")
        (n1.mount / "deleted").unlink()
        (n1.mount / "changed").write_text("newer")
        (n1.mount / "moved").rename(n1.mount / "replaced")
        shutil.rmtree(n1.mount / "tree")
        n3.start("brick")
        assert not compare(n3).differing
        for node in nodes[:2]:
            assert node.contents() == {"changed": b"newer", "replaced": b"moved"}


def test_changing_files_are_left_alone(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    mount = nodes[1].mount

    def change() -> None:
        (mount / "rewritten").write_bytes(os.urandom(300_000))
        (mount / "directory").mkdir()
        (mount / "directory/new").write_bytes(os.urandom(100))
        (mount / "directory/new").rename(mount / "replaced")
        (mount / "directory").rmdir()

    change()
    with repeating(change, 0):
        assert not reported(nodes)
        # Let every entry be suspected, whatever the timing.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(check._CopyComparison, "is_suspect", lambda *_: True)
            assert not reported(nodes)
    assert not [each for each in caplog.records if each.levelname != "INFO"]


def test_comparison_does_not_disturb_the_creation_of_a_name(nodes: Nodes) -> None:
    n1, n2, _ = nodes
    path = Path("directory")
    with n1.entered() as volume, ExitStack() as stack:
        comparison = check._CopyComparison(volume, stack)
        with repeating(lambda: comparison._read_all(volume.hosts, path), 0):
            for _ in range(100):
                (n2.mount / path).mkdir()
                # Beside any lookup, one copy can miss the creation. It is then marked and healed.
                created = filter(Path.exists, (node.brick / path for node in nodes))
                assert len({os.getxattr(each, "trusted.gfid") for each in created}) == 1
                (n2.mount / path).rmdir()


def test_interrupted_pass_does_not_count_and_continues(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    for number in range(6):
        (n1.mount / str(number)).write_text("content")
    compared = []
    is_suspect = check._CopyComparison.is_suspect

    def interrupting(comparison, path):
        result = is_suspect(comparison, path)
        compared.append(path.name)
        if len(compared) == 3:
            n2.kill("brick")
        return result

    monkeypatch.setattr(check, "SAVE_S", 0)
    monkeypatch.setattr(check._CopyComparison, "is_suspect", interrupting)
    with pytest.raises(OSError, match="not connected"):
        compare(n1)
    state = check_state.load(n1.directory)
    assert state.is_due(time.time())
    assert not state.finding(n1.volume, time.time())
    assert state.finding(n1.volume, time.time() + 2 * check_state.DAY_S)
    n2.start("brick")
    assert not compare(n1).is_due(time.time())
    assert sorted(compared) == ["", *"012345"]  # The top directory has no name.
