"""Several nodes use one name at the same time, as an application's servers do."""

import errno
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE
from tests.integration.files.loopback import LoopbackNode, running_volume
from tests.integration.install.nodes import wait_for

pytestmark = pytest.mark.nightly
_ROUNDS = 60
_RENAMES = 1500
_PREEMPTION = """volume preemption
    type debug/delay-gen
    option enable entrylk
    option delay-percentage 20
    option delay-duration 5000
    subvolumes name-locks
end-volume
"""
"""A translator that stops a thread before some of its locks, as a busy node's scheduler does."""


@pytest.mark.affected
@pytest.mark.timeout(600)
@pytest.mark.parametrize("arbiter", ["", "n3"])
def test_name_that_other_nodes_look_for_during_its_creation_is_equal_on_all_copies(
    arbiter: str,
) -> None:
    with running_volume(arbiter=arbiter) as nodes:
        together = threading.Barrier(len(nodes), timeout=120)
        is_created = [threading.Event() for _ in range(_ROUNDS)]

        def work(node: LoopbackNode) -> None:
            for number in range(_ROUNDS):
                file = node.mount / str(number) / "file"
                together.wait()
                if node is nodes[number % len(nodes)]:
                    try:
                        file.parent.mkdir()
                        file.touch()
                    finally:
                        is_created[number].set()
                while not is_created[number].is_set():
                    file.exists()

        def work_or_abort(node: LoopbackNode) -> None:
            try:
                work(node)
            except OSError:
                together.abort()
                raise

        with ThreadPoolExecutor(len(nodes)) as pool:
            results = [pool.submit(work_or_abort, node) for node in nodes]
        assert not [each.exception() for each in results if each.exception()]
        for number in range(_ROUNDS):
            for name in (str(number), f"{number}/file"):
                assert len({os.getxattr(node.brick / name, ID_ATTRIBUTE) for node in nodes}) == 1
        assert not any(node.backlog() for node in nodes)


def test_file_that_only_one_of_two_running_copies_has_is_not_called_missing() -> None:
    with running_volume() as (n1, n2, n3):
        n3.kill("brick")
        (n1.mount / "missed").write_text("text")
        n1.kill()
        n2.stop("mount")
        n3.start("brick")
        n2.start("mount")
        wait_for(lambda: n2.reached() == {n2.name, n3.name}, "the connections")
        try:
            assert (n2.mount / "missed").read_text() == "text"
        except OSError as error:
            assert error.errno == errno.ENOTCONN  # noqa: PT017 - either result is correct


@pytest.mark.timeout(900)
def test_renames_between_directories_that_are_being_listed_finish(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = volumes.brick_volfile

    def preempted(volume: volumes.Volume) -> str:
        serializer = r"(volume serializer\n.*?subvolumes) name-locks"
        text, count = re.subn(
            serializer, rf"{_PREEMPTION}\1 preemption", original(volume), flags=re.DOTALL
        )
        assert count == 1
        return text

    monkeypatch.setattr(volumes, "brick_volfile", preempted)
    is_over = threading.Event()
    renamed = threading.Semaphore(0)

    def keep_renaming(node: LoopbackNode) -> None:
        here, there = (node.mount / each / node.name for each in "ab")
        here.touch()
        while not is_over.is_set():
            here, there = here.rename(there), here
            renamed.release()

    def keep_listing(directory: Path) -> None:
        while not is_over.is_set():
            os.listdir(directory)

    # The volume ends first, which releases the threads that wait for a deadlocked brick.
    with ThreadPoolExecutor(5) as pool, running_volume(count=5) as nodes:
        listed = [nodes[3].mount / "a", nodes[4].mount / "b"]
        for directory in listed:
            directory.mkdir()
        work = [pool.submit(keep_listing, directory) for directory in listed]
        work += [pool.submit(keep_renaming, node) for node in nodes[:3]]
        try:
            for count in range(_RENAMES):
                assert renamed.acquire(timeout=60), f"no rename has finished after {count}"
        finally:
            is_over.set()
        for each in work:
            each.result(timeout=60)
