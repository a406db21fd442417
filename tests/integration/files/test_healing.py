"""A copy receives the writes that it has missed."""

import errno
import itertools
import os
import shutil
import subprocess
import uuid
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import pytest

from hamgr.drivers.replicated_directory import handles, marking, missed_names
from hamgr.drivers.replicated_directory.brick_client import Mark
from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE
from tests.integration.files.loopback import LoopbackNode, run_program, running_volume, shell
from tests.integration.install.nodes import wait_for
from tests.integration.install.tracing import traced
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.nightly


def listing(node: LoopbackNode) -> str:
    return shell(f"""cd {node.brick}
        find * -printf '%p %y %m %l\\n' -type f -exec sha256sum {{}} + | sort | cat -v""")


@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_copy_from_a_snapshot_is_healed_by_the_names_that_differ(arbiter: str) -> None:
    with running_volume(arbiter=arbiter) as (n1, n2, n3):
        shell(f"""cd {n1.mount}; mkdir -p equal quiet hidden busy/moved/inner busy/removed
            touch equal/file quiet/deleted hidden/dirty-deleted; cd busy
            for name in kept rewritten deleted renamed replaced; do echo $name >$name; done""")
        shell(f"cp -a {n2.directory} {n2.disk}/snapshot")
        shell(f"""cd {n1.mount}; rm quiet/deleted; chmod 700 equal; touch top; cd busy
            echo new >rewritten; rm deleted; rmdir removed; mv renamed "$(printf 'odd\\377')"
            echo new >new; mv new replaced; mv moved ../quiet; ln -s kept link
            mkdir created; echo new >created/file""")
        n2.kill()
        shell(f"rm -r {n2.directory}; mv {n2.disk}/snapshot {n2.directory}")
        shell(f"cd {n1.mount}; echo new >busy/missed; rm hidden/dirty-deleted")
        expected = listing(n1)

        with n1.entered() as volume:
            marking.mark_changes(volume, n2.name, 0)
        run_program(missed_names, n2)
        for name in ("equal", "busy"):
            assert not marking.read_mark(n1.brick / name, n2.name).data, "all names are marked"
        assert not [*n2.directory.glob("indices/entry-changes/*/kept")]
        n2.start("brick")
        for node in (n1, n3):
            node.start("heal")
        wait_for(lambda: not any(node.backlog() for node in (n1, n2, n3)), "the healing", 120)
        assert listing(n2) == listing(n1) == expected


@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_file_that_a_crash_left_on_one_copy_does_not_end_the_marking(arbiter: str) -> None:
    with running_volume(arbiter=arbiter) as (n1, n2, n3):
        shell(f"cd {n1.mount}; for i in $(seq 20); do echo $i >file-$i; done")
        n2.kill("brick")
        # Leave what a client does that crashes between its requests to the bricks.
        for path in sorted(n3.brick.glob("file-*"))[::2]:
            shell(f"find {n3.brick} -samefile {path} -print0 | sort -z | xargs -0 rm")

        with n1.entered() as volume:
            marking.mark_changes(volume, n2.name, 0)
        marked = [path.name for path in n1.brick.glob("file-*") if _lacks_data(path, n2)]
        assert sorted(marked) == sorted(path.name for path in n3.brick.glob("file-*"))

        n3.kill("brick")
        with n1.entered() as volume, pytest.raises(OSError, match="not connected"):
            marking.mark_changes(volume, n2.name, 0)


def test_error_of_one_file_is_raised_after_the_others_are_marked() -> None:
    with running_volume() as (n1, n2, _):
        shell(f"cd {n1.mount}; for i in $(seq 5); do echo $i >file-$i; done")
        n2.kill("brick")
        results = itertools.chain([OSError(errno.EIO, "first")], itertools.repeat(mock.DEFAULT))
        failing = mock.patch.object(
            marking, "mark_file", wraps=marking.mark_file, side_effect=results
        )
        with failing, n1.entered() as volume, pytest.raises(OSError, match="first"):
            marking.mark_changes(volume, n2.name, 0)
        assert sum(_lacks_data(path, n2) for path in n1.brick.glob("file-*")) == 4


def _lacks_data(path: Path, node: LoopbackNode) -> bool:
    return bool(marking.read_mark(path, node.name).data)


@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_names_that_glusterfs_reserves_are_healed_after_a_partition(arbiter: str) -> None:
    with running_volume(("brick", "mount", "names"), arbiter=arbiter) as (n1, n2, n3):
        shell(f"cd {n1.mount}; mkdir a b plain; echo old | tee a/dirty-gone b/xattrop-replaced")
        n2.silence()
        shell(f"""cd {n1.mount}; touch plain/file; rm a/dirty-gone; echo new | tee dirty-new b/new
            mv b/new b/xattrop-replaced""")
        expected = listing(n1)
        changed = [node.brick / name for node in (n1, n3) for name in ("", "a", "b")]
        wait_for(lambda: all(marking.read_mark(d, n2.name).data for d in changed), "the marks")
        assert not marking.read_mark(n1.brick / "plain", n2.name).data
        n2.reconnect()
        for node in (n1, n3):
            node.start("heal")
        wait_for(lambda: not any(node.backlog() for node in (n1, n2, n3)), "the healing", 120)
        assert listing(n2) == listing(n1) == expected


@known_limitation("L455")
def test_reserved_name_stays_deleted_if_the_healing_precedes_the_search() -> None:
    with running_volume() as (n1, n2, n3):
        shell(f"touch {n1.mount}/dirty-gone")
        n2.kill("brick")
        shell(f"rm {n1.mount}/dirty-gone")
        wait_for(n1.backlog, "the record of the deletion")
        n2.start("brick")
        n1.start("heal")
        wait_for(lambda: not n1.backlog() and not n3.backlog(), "the healing")
        n2.wait_connected()
        expect(not (n2.mount / "dirty-gone").exists(), "the file stays deleted")


@known_limitation("L455")
def test_reserved_name_stays_replaced_if_the_healing_precedes_the_search() -> None:
    with running_volume() as (n1, n2, n3):
        read = f"cat {n2.mount}/dirty-file || true"
        shell(f"printf old >{n1.mount}/dirty-file")
        n2.kill("brick")
        shell(f"cd {n1.mount}; printf new >file; mv file dirty-file")
        n2.start("brick")
        n1.start("heal")
        wait_for(lambda: not marking.read_mark(n3.brick, n2.name).entries, "the healing")
        n2.wait_connected()
        content = shell(read)
        assert n1.backlog() or content == "new", "nothing shows the fault"
        (n2.brick / "dirty-file").unlink()
        wait_for(lambda: shell(read) == "new", "the effect of the manual's workaround")
        expect(content == "new", "the new file is readable")


@pytest.mark.affected
def test_copy_is_healed_after_a_crash() -> None:
    with running_volume() as (n1, n2, n3):
        n3.kill("brick")
        n3.silence()
        n1.run(f"printf missed >{n1.volume.path}/a")
        assert (n2.mount / "a").read_text() == "missed"
        assert not n3.contents()
        wait_for(n1.backlog, "the record of the missed write")
        n3.reconnect()
        n3.start("brick")
        n1.start("heal")
        wait_for(lambda: n3.contents() == {"a": b"missed"}, "the healing")


@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_copy_receives_links_that_were_created_and_changed_without_it(arbiter: str) -> None:
    with running_volume(arbiter=arbiter) as (n1, n2, n3):
        n1.run(f"cd {n1.volume.path}; ln -s a old; ln -s b before")
        n2.kill("brick")
        n1.run(f"""cd {n1.volume.path}; mv before renamed; ln -s c new
            mkdir sub; ln -s /etc sub/new; chown -h 1234 old renamed new sub/new""")
        n2.start("brick")
        for node in (n1, n3):
            run_program(handles, node)
            assert node.backlog()
        for node in (n1, n3):
            node.start("heal")
        wait_for(lambda: not n1.backlog() and not n3.backlog(), "the healing")
        for name in ("old", "renamed", "new", "sub/new"):
            assert (n2.brick / name).readlink() == (n1.brick / name).readlink()
            assert (n2.brick / name).lstat().st_uid == 1234


def test_copy_is_healed_after_a_crash_before_new_entries_had_an_id() -> None:
    with running_volume() as (n1, _, n3):
        shell(f"cd {n1.mount}; touch old")
        n3.kill("brick")
        for top in (n3.brick, n1.mount):
            shell(f"cd {top}; touch file kept; mkdir directory; ln -s old link")
        shell(f"cd {n1.mount}; mv file renamed; rm -r directory link")
        n3.start("brick")
        handles.remove_unfinished(n3.brick, 0)
        n1.start("heal")
        wait_for(lambda: not n1.backlog(), "the healing")
        assert listing(n3) == listing(n1)


def isolate_during_a_change(node: LoopbackNode, others: Sequence[LoopbackNode]) -> None:
    """Cut a node off while it adds a name to `busy`, so that it cannot tell the outcome."""
    bricks = [each.processes["brick"].pid for each in others]
    delay = ("-f", "-qq", "-o/dev/null", "--inject=/^mkdir:delay_enter=3s:when=1")
    with traced(bricks, *delay), subprocess.Popen(["mkdir", node.mount / "busy/new"]):
        wait_for((node.brick / "busy/new").exists, "the change of the local copy")
        node.silence()
    wait_for(lambda: any(os.getxattr(node.brick / "busy", "trusted.afr.dirty")), "the mark")


def reconnect_and_heal(node: LoopbackNode, others: Sequence[LoopbackNode]) -> None:
    node.reconnect()
    for each in (node, *others):
        each.start("heal")
    wait_for(lambda: not any(each.backlog() for each in (node, *others)), "the healing", 120)


@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_replaced_file_is_healed_after_an_interrupted_change_of_its_directory(arbiter: str) -> None:
    with running_volume(arbiter=arbiter) as (n1, n2, n3):
        shell(f"cd {n1.mount}; mkdir busy; printf old >busy/file")
        isolate_during_a_change(n1, (n2, n3))
        shell(f"cd {n2.mount}/busy; printf new >next; mv next file")
        reconnect_and_heal(n1, (n2, n3))
        assert n1.contents() == n2.contents() == {"busy/file": b"new"}
        assert (n2.mount / "busy/file").read_text() == "new"


@known_limitation("L510")
def test_file_stays_deleted_after_an_interrupted_change_of_its_directory() -> None:
    with running_volume() as (n1, n2, n3):
        shell(f"cd {n1.mount}; mkdir busy; touch busy/file")
        isolate_during_a_change(n1, (n2, n3))
        shell(f"rm {n2.mount}/busy/file")
        reconnect_and_heal(n1, (n2, n3))
        has_returned = (n2.mount / "busy/file").exists()
        shell(f"rm -f {n2.mount}/busy/file")  # The manual's workaround.
        assert not any(node.contents() for node in (n1, n2, n3))
        expect(not has_returned, "the file stays deleted")


def test_restored_handles_equal_those_of_glusterfs() -> None:
    with running_volume() as (n1, _, _):
        n1.run(f"cd {n1.volume.path}; mkdir -p a/b; echo text >a/b/file; ln -s /etc/passwd a/link")
        found = f"find {n1.brick}/.glusterfs/??/?? -mindepth 1 ! -name '00000000-*'"
        listing = f"{found} -printf '%p %y %n %l\\n' | sort"
        before = n1.run(listing)
        n1.run(f"{found} -delete")
        assert n1.run(listing) != before
        handles.restore_handles(n1.brick)
        assert n1.run(listing) == before


def test_files_of_a_restore_get_their_missing_handles() -> None:
    with running_volume() as (n1, _, _):
        name = ".hamgr-restore-1/file"
        (n1.mount / name).parent.mkdir()
        (n1.mount / name).touch()
        n1.run(f"find {n1.brick}/.glusterfs -samefile {n1.brick / name} -delete")
        assert (n1.brick / name).stat().st_nlink == 1
        handles.restore_handles(n1.brick)
        assert (n1.brick / name).stat().st_nlink == 2


def test_empty_copy_is_filled_although_one_source_has_missed_its_new_directory() -> None:
    with running_volume() as (n1, n2, n3):
        shell(f"cd {n2.mount}; mkdir -p uploads/old; echo old | tee uploads/a uploads/old/b")
        n3.kill()
        shell(f"cd {n3.directory}; rm -r brick indices; mkdir -p indices brick/.glusterfs")
        for node in (n1, n2):
            with node.entered() as volume:
                marking.mark_empty(volume, n3.name)
        shell(f"echo new >{n2.mount}/uploads/new")
        n1.kill()
        n3.start("brick")
        wait_for(lambda: n2.reached() == {n2.name, n3.name}, "the quorum")
        # n1 misses a change of the parent, so only n2 marks the directory that it creates on n3.
        shell(f"touch {n2.mount}/top")
        expected = listing(n2)
        n1.start("brick", "mount")
        n1.wait_connected()
        n2.start("heal")
        wait_for(
            lambda: marking.read_mark(n2.brick / "uploads", n3.name) == Mark(data=1),
            "the incomplete healing",
            30,
        )
        assert listing(n3) != expected
        n2.start("names")
        wait_for(lambda: not any(node.backlog() for node in (n1, n2, n3)), "the healing", 120)
        assert listing(n3) == expected


def test_directory_is_healed_although_its_index_of_names_is_missing() -> None:
    with running_volume() as (n1, n2, n3):
        shell(f"mkdir {n1.mount}/busy")
        n3.kill("brick")
        shell(f"touch {n1.mount}/busy/file {n1.mount}/top")
        # The race that removes the index happens about once in twenty crashes under load.
        identity = uuid.UUID(bytes=os.getxattr(n1.brick / "busy", ID_ATTRIBUTE))
        for node in (n1, n2):
            shutil.rmtree(node.directory / f"indices/entry-changes/{identity}")
        n3.start("brick")
        n1.start("heal")
        wait_for((n3.brick / "top").exists, "the healing of the other directory")
        assert str(identity) in n1.backlog()
        n1.start("names")
        wait_for(lambda: not any(node.backlog() for node in (n1, n2, n3)), "the healing", 120)
        assert listing(n3) == listing(n1)
