"""A disk that fills up is reported while writes still work, and loses no acknowledged one."""

import asyncio
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.drivers.replicated_directory import handles, worker
from hamgr.drivers.replicated_directory.volfile_server import VolfileServer
from hamgr.drivers.replicated_directory.volume import brick_volfile
from tests.integration.files.loopback import LoopbackNode, running_volume
from tests.integration.install.nodes import wait_for
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


def use_blocks(node: LoopbackNode, left: float) -> None:
    with suppress(OSError), (node.disk / "ballast/blocks").open("ab", buffering=0) as file:
        while (space := os.statvfs(node.disk)).f_bfree > left * space.f_blocks:
            os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, 1 << 16)


def use_inodes(node: LoopbackNode, left: float) -> None:
    while (space := os.statvfs(node.disk)).f_ffree > left * space.f_files:
        (node.disk / f"ballast/{os.urandom(8).hex()}").touch()


def is_reported(node: LoopbackNode) -> bool:
    return bool(worker._check_disk(worker.CheckDisk(str(node.directory))).shortage)


def assert_readable(nodes: list[LoopbackNode], acknowledged: dict[str, bytes]) -> None:
    for node in nodes:
        for name, content in acknowledged.items():
            assert (node.mount / name).read_bytes().startswith(content), (node.name, name)


@pytest.mark.parametrize("use", [use_blocks, use_inodes])
@pytest.mark.parametrize("full", [1, 2, 3])
def test_full_disk_loses_nothing(use: Callable[[LoopbackNode, float], None], full: int) -> None:
    with running_volume(disk_mib=32, inodes=640) as nodes:
        acknowledged = {}

        def append(node: LoopbackNode, name: str) -> None:
            content = os.urandom(100_000)
            with (node.mount / name).open("ab") as file:
                file.write(content)
            acknowledged[name] = acknowledged.get(name, b"") + content

        for node in nodes[:full]:
            assert not is_reported(node)
            (node.disk / "ballast").mkdir()
            use(node, 0.18)
            assert is_reported(node)
        for node in nodes:
            append(node, f"old-{node.name}")

        for node in nodes[:full]:
            # Leave room for a part of a write, and for a file without its handle.
            spare = node.disk / "spare"
            spare.write_bytes(bytes(40_000))
            use(node, 0)
            spare.unlink()
        refused = 0
        for node in nodes:
            for name in (f"old-{node.name}", f"new-{node.name}"):
                try:
                    append(node, name)
                except OSError:
                    refused += 1
        assert bool(refused) == (full > 1)
        time.sleep(1.1)  # Let the cached names expire. The next test has the case before that.
        assert_readable(nodes, acknowledged)

        for node in nodes[:full]:
            shutil.rmtree(node.disk / "ballast")
            handles.restore_handles(node.brick)
        for node in nodes:
            node.start("heal")
        wait_for(lambda: not any(node.backlog() for node in nodes), "the healing", 90)
        for node in nodes:
            stored = node.contents()
            assert all(stored[name].startswith(content) for name, content in acknowledged.items())
        assert_readable(nodes, acknowledged)


def can_create(node: LoopbackNode) -> bool:
    file = node.mount / os.urandom(8).hex()
    try:
        file.touch()
    except OSError:
        return False
    file.unlink()
    return True


def test_running_bricks_keep_a_reserve_of_inodes_and_allow_deletions() -> None:
    async def scenario(nodes: list[LoopbackNode]) -> None:
        def reconfigure() -> None:
            for node, server in servers.items():
                state = worker._check_disk(worker.CheckDisk(str(node.directory)))
                volume = replace(node.volume, lacks_inodes=state.lacks_inodes)
                volume.run_file("brick.vol").write_text(brick_volfile(volume))
                server.reload()

        servers = {node: VolfileServer(Path(node.volume.run_dir)) for node in nodes}
        for node, server in servers.items():
            await server.open()
            await asyncio.to_thread(node.start, "brick", is_served=True)
        client = nodes[0]
        client.start("mount")
        client.wait_connected()
        for node in nodes:
            (node.disk / "ballast").mkdir()
            use_inodes(node, 0.11)
        uploads = [client.mount / str(number) for number in range(40)]
        for upload in uploads:
            upload.write_text("kept")
        reconfigure()
        await asyncio.to_thread(wait_for, lambda: not can_create(client), "the refusal", 30)
        for upload in uploads:
            assert upload.read_text() == "kept"
            upload.unlink()
        for node in nodes:
            shutil.rmtree(node.disk / "ballast")
        reconfigure()
        await asyncio.to_thread(wait_for, lambda: can_create(client), "a new file", 30)
        assert all(node.processes["brick"].poll() is None for node in nodes)
        for server in servers.values():
            server.close()

    with running_volume((), inodes=4096) as nodes:
        asyncio.run(scenario(nodes))


@pytest.mark.parametrize(
    "arbiter, is_idle",
    [("", False), ("n3", False), pytest.param("", True, marks=known_limitation("L355"))],
)
def test_open_file_is_not_read_from_a_copy_that_has_refused_a_write(
    arbiter: str, is_idle: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_idle:
        monkeypatch.setattr("hamgr.drivers.replicated_directory.volume.NOTICE_S", 2)
    with running_volume(disk_mib=32, inodes=640, arbiter=arbiter) as (reader, writer, third):
        for node in (writer, third):  # A brick forgets the subscriptions when it restarts.
            node.kill("brick")
            node.start("brick")
            reader.wait_connected()
            writer.wait_connected()
        (writer.mount / "file").touch()
        with (reader.mount / "file").open("rb") as file:
            (reader.disk / "ballast").mkdir()
            use_blocks(reader, 0)
            time.sleep(3 if is_idle else 0)
            with (writer.mount / "file").open("ab") as appended:
                appended.write(bytes(100_000))
            assert (reader.brick / "file").stat().st_size < 100_000
            # The write does not wait for the notices. This is answered on the same connections.
            os.statvfs(reader.mount)
            content = file.read()
        expect(len(content) == 100_000, "the reader sees the acknowledged write")
