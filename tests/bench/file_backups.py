"""Measure how the backup and the restore of empty files grow, against restic alone.

Usage, as root: python -m tests.bench.file_backups [FILES...]

The files are in a real GlusterFS volume without a cluster. Its three disks are in memory, and need
about 3 GB for a million files. All else is in /var/tmp. The figures omit the start of a job.
"""

import os
import resource
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from stat import S_IFDIR, S_IFREG
from unittest.mock import Mock, patch

from hamgr.adapters.restic import Restic
from hamgr.app.node import file_comparison, repository, staged_files
from hamgr.app.node.backup import CREATE
from hamgr.app.node.progress import show
from hamgr.app.node.repository import AppRepository
from hamgr.app.node.staged_files import StagedFiles
from hamgr.app.tasks import FileSelection
from hamgr.drivers.replicated_directory import brick_format
from hamgr.drivers.replicated_directory.brick_format import BrickEntry, StagedTree
from tests.integration.files.joined import as_joined
from tests.integration.files.loopback import PATH, LoopbackNode, running_volume, shell
from tests.support.file_backups import USER, SavedApplication

COUNTS = (100, 10_000, 100_000, 1_000_000)
FILES_PER_DIRECTORY = 400
CHANGED = 100


def measure(count: int, title: str, work: Callable[[], object]) -> None:
    """Print a line of the table. The work runs in a child, so that its memory can be measured."""
    if child := os.fork():
        assert not os.waitpid(child, 0)[1], f"{title} has failed"
        return
    try:
        began = time.monotonic()
        with redirect_stdout(StringIO()):
            work()
        own = resource.getrusage(resource.RUSAGE_SELF)
        programs = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_s = sum(each.ru_utime + each.ru_stime for each in (own, programs))
        show(
            f"| {count} | {title} | {time.monotonic() - began:.1f} | {cpu_s:.1f} | "
            f"{own.ru_maxrss >> 10} | {programs.ru_maxrss >> 10} |"
        )
        os._exit(0)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)  # The parent alone removes the volume.


def _file(top: Path, number: int) -> Path:
    return top / f"uploads/{number // FILES_PER_DIRECTORY}/{number}"


def _change(top: Path, count: int, text: str) -> None:
    for step in range(CHANGED):
        _file(top, step * count // CHANGED).write_text(text)


def _entries(count: int) -> Iterator[BrickEntry]:
    def entry(depth: int, name: bytes, mode: int) -> BrickEntry:
        owner = (USER.pw_uid, USER.pw_gid)
        return BrickEntry(depth=depth, name=name, mode=mode, owner=owner, modified=(10**9, 0))

    yield entry(0, b"uploads", S_IFDIR | 0o755)
    for number in range(count):
        if not number % FILES_PER_DIRECTORY:
            yield entry(1, b"%d" % (number // FILES_PER_DIRECTORY), S_IFDIR | 0o755)
        yield entry(2, b"%d" % number, S_IFREG | 0o644)


def _fill(nodes: list[LoopbackNode], count: int) -> None:
    items = brick_format.with_new_ids(_entries(count))
    for node in nodes:
        (node.directory / "staged").mkdir()
        tree = StagedTree(node.directory / "staged", brick_format.ROOT_ID)
        tree.write(items)
        tree.place(node.brick, node.brick)
        shell(f"chown {USER.pw_name}: {node.brick}")
        items = brick_format.read_brick(node.brick, (".glusterfs",))
    for node in nodes:
        node.start("brick")
    nodes[0].start("mount")
    nodes[0].wait_connected()


def measure_plain(count: int, work: Path) -> None:
    for number in range(count):
        _file(work, number).parent.mkdir(parents=True, exist_ok=True)
        _file(work, number).touch()
    storage = SavedApplication(work, work).repository().restic.storage
    restic = Restic(storage, {"encryption_key_file": "benchmark"}, "plain", work / "plain-cache")
    restic.create()

    def run(*arguments: str) -> Callable[[], object]:
        return lambda: restic.run("--quiet", *arguments, cwd=work, timeout_s=None)

    measure(count, "restic: first backup", run("backup", "uploads"))
    _change(work, count, "saved")
    measure(count, f"restic: backup, {CHANGED} changed", run("backup", "uploads"))
    measure(count, "restic: full restore", run("restore", "latest", "--target=restored"))


def measure_hamgr(count: int, work: Path) -> None:
    own = SavedApplication(Path(PATH), work)
    inodes = count * 11 // 10 + 20_000
    with running_volume((), disk_mib=1024 + count // 500, inodes=inodes) as nodes:
        _fill(nodes, count)
        with (
            as_joined(nodes[0]),
            patch.object(repository, "CACHE", work / "cache"),
            patch.object(staged_files, "COPIES", work / "copies"),
            patch.object(AppRepository, "open", lambda *_: own.repository()),
            patch.object(file_comparison, "RECENT_S", 0),  # A real site's files are old.
        ):
            measure(count, "hamgr: first backup", lambda: own.back_up(CREATE))
            _change(own.mount, count, "saved")
            measure(count, f"hamgr: backup, {CHANGED} changed", own.back_up)
            measure(count, "hamgr: backup, none changed", own.back_up)
            _change(own.mount, count, "damaged")
            selection = FileSelection(label="1", target=None, accepts_version=True)
            files = StagedFiles(Mock(), own.app, selection)
            measure(count, f"hamgr: restore, {CHANGED} changed, users are served", files.stage)
            measure(count, "hamgr: restore, users wait", lambda: files.replace("1"))
            assert _file(own.mount, 0).read_text() == "saved"
        for log in nodes[0].home.parent.glob("*/*.log"):
            log.unlink()  # Otherwise they would be printed within the table.


def main(counts: list[int]) -> None:
    """Print a table in Markdown."""
    show("| Files | Work | Seconds | CPU seconds | Python (MiB) | Largest program (MiB) |")
    show("| --- " * 6 + "|")
    for count in counts or COUNTS:
        for system in (measure_plain, measure_hamgr):
            with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
                system(count, Path(directory))


if __name__ == "__main__":
    main([*map(int, sys.argv[1:])])
