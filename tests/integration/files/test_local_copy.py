"""When a node may read its own copy in place of the mount."""

import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from hamgr.drivers.replicated_directory.handles import remove_unfinished
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles, OutdatedCopy, current_files
from tests.integration.files.joined import as_joined
from tests.integration.files.loopback import PATH, LoopbackNode, running_volume

pytestmark = pytest.mark.nightly


def source(node: LoopbackNode, within_s: float = 0) -> CurrentFiles:
    with as_joined(node):
        return current_files(PATH, within_s)


@contextmanager
def constant_writes(node: LoopbackNode) -> Iterator[None]:
    done = threading.Event()

    def write() -> None:
        while not done.wait(0.005):
            (node.mount / "new").write_text("text")
            (node.mount / "new").rename(node.mount / "busy")

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writing.result()


def test_only_a_copy_that_has_missed_nothing_is_read() -> None:
    with running_volume() as (n1, n2, n3):
        with constant_writes(n2):
            before = source(n3)
            assert before.is_local, before
            n3.kill("brick")
            (n2.mount / "missed").write_text("text")
            assert not source(n3).is_local
            n3.silence()
            survivor = source(n1)
            assert survivor.is_local, survivor
            with n1.entered():
                survivor.verify()
        for node in (n1, n2, n3):
            node.stop("mount")  # A mount would heal what it accesses.
        n3.reconnect()
        n3.start("brick")
        assert not source(n3).is_local
        with n3.entered(), pytest.raises(OutdatedCopy):
            before.verify()
        n2.kill("brick")
        assert not source(n1).is_local, "only an outdated copy has answered"
        n2.start("brick")
        remove_unfinished(n3.brick, 0)  # The agent does this while a backlog persists.
        n1.start("heal")
        assert source(n3, within_s=120).is_local
        assert n3.contents()["missed"] == b"text"
        n1.kill("brick")
        n2.kill("brick")
        assert not source(n3).is_local


def test_copy_is_read_while_users_create_directories_that_another_copy_misses() -> None:
    """Tryton and Odoo create a directory for many of their attachments."""
    done = threading.Event()

    def upload(node: LoopbackNode) -> None:
        while not done.wait(0.1):
            (node.mount / secrets.token_hex(8)).mkdir()

    with running_volume() as (n1, n2, n3), ThreadPoolExecutor() as pool:
        n3.kill("brick")
        for number in range(200):
            (n2.mount / str(number)).mkdir()
        uploading = pool.submit(upload, n2)
        try:
            found = source(n1)
        finally:
            done.set()
        uploading.result()
        assert found.is_local, found.obstacle
