"""A brick runs as root, and follows a symbolic link that has the name of a file to be created.

An application on two nodes gets there by a race: one creates the link after the other has found the
name missing. Here, a client that remembers missing names always wins that race.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.volume import Volume
from tests.integration.systemd.systemd_node import ROOT, SHARED_PATHS, SystemdNode
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly

VOLUME = Volume(
    path="/srv/files",
    user="nobody",
    port=24010,
    node="n1",
    addresses={"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"},
    run_dir="/run/files",
)
BRICK = VOLUME.directory / "brick"
OTHER = f"{volumes.DATA}/other"
SERVE = f"""
import asyncio, pathlib
from hamgr.drivers.replicated_directory.volfile_server import VolfileServer
async def serve():
    await VolfileServer(pathlib.Path("{VOLUME.run_dir}")).open()
    await asyncio.Event().wait()
asyncio.run(serve())
"""


def inside(node: SystemdNode, path: str | Path) -> Path:
    return node.inside / Path(path).relative_to("/")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdNode]:
    """A node on which systemd runs the brick's unit."""
    with SystemdNode(tmp_path_factory.mktemp("node")) as made:
        made.lay_out()
        # Without -I, the unit uses this checkout, even if another one is installed.
        unit = volumes.units(VOLUME)["brick"].replace(" -I ", " ")
        unit += f"[Service]\nEnvironment=PYTHONPATH={ROOT}\n"
        # The checkout can be in /var/tmp, which the unit hides.
        unit += "".join(f"BindReadOnlyPaths={path}\n" for path in SHARED_PATHS)
        (made.root / "etc/systemd/system/brick.service").write_text(unit)
        made.boot({tmp_path_factory.mktemp("data"): volumes.DATA})
        made.do("mkdir", "-p", f"{BRICK}/.glusterfs", VOLUME.run_dir, OTHER)
        inside(made, VOLUME.run_file("brick.vol")).write_text(volumes.brick_volfile(VOLUME))
        made.do("systemd-run", f"--setenv=PYTHONPATH={ROOT}", sys.executable, "-c", SERVE)
        eventually(inside(made, f"{VOLUME.run_dir}/{volumes.SOCKET}").exists, within_s=60)
        made.do("systemctl", "start", "brick")
        eventually(lambda: str(VOLUME.port) in made.do("ss", "-Hltn"), within_s=60)
        yield made


@pytest.fixture(scope="module")
def mount(node: SystemdNode, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    path = tmp_path_factory.mktemp("mount")
    volfile = tmp_path_factory.mktemp("client") / "mount.vol"
    volfile.write_text(volumes.client_volfile(VOLUME, "n1"))
    network = ("nsenter", f"--target={node.leader}", "--net")
    options = ("--no-daemon", "--log-file=/dev/null", "--negative-timeout=600", "-f", volfile)
    with subprocess.Popen([*network, volumes.CLIENT, *options, path]) as client:
        try:
            eventually(lambda: os.path.ismount(path), within_s=60)
            yield path
        finally:
            subprocess.run(["umount", "--lazy", path], check=False)
            client.kill()


def create_through_link(node: SystemdNode, mount: Path, target: str | Path) -> None:
    name = os.urandom(4).hex()
    assert not (mount / name).exists()
    inside(node, BRICK / name).symlink_to(target)
    with suppress(OSError):
        os.close(os.open(mount / name, os.O_CREAT | os.O_TRUNC))


def test_confined_brick_stores_files(node: SystemdNode, mount: Path) -> None:
    (mount / "directory").mkdir()
    (mount / "new").write_text("upload")
    (mount / "new").chmod(0o640)
    os.chown(mount / "new", 33, 33)
    os.utime(mount / "new", (1e9, 1e9))
    (mount / "new").rename(mount / "directory/file")
    (mount / "hard").hardlink_to(mount / "directory/file")
    (mount / "soft").symlink_to("hard")
    os.mkfifo(mount / "fifo")
    assert (mount / "soft").read_text() == "upload"
    status = inside(node, BRICK / "directory/file").stat()
    assert (status.st_mode & 0o777, status.st_uid, status.st_mtime) == (0o640, 33, 1e9)


def test_link_within_the_copy_shows_that_the_attack_works(node: SystemdNode, mount: Path) -> None:
    create_through_link(node, mount, BRICK / "followed")
    assert inside(node, BRICK / "followed").exists()


@pytest.mark.parametrize("prefix", ["", "/proc/1/root"])
@pytest.mark.parametrize("directory", ["/etc", "/root", "/run", "/tmp", "/dev/shm", OTHER])
def test_link_changes_nothing_outside_the_copy(
    node: SystemdNode, mount: Path, prefix: str, directory: str
) -> None:
    existing = inside(node, f"{directory}/existing")
    existing.write_text("kept")
    missing = inside(node, f"{directory}/missing")
    missing.unlink(missing_ok=True)
    for each in (existing, missing):
        create_through_link(node, mount, f"{prefix}{directory}/{each.name}")
    assert (existing.read_text(), missing.exists()) == ("kept", False)


@pytest.mark.parametrize("number", ["STOP", "KILL"])
def test_brick_starts_beside_a_mount_that_does_not_answer(node: SystemdNode, number: str) -> None:
    """systemd visits every mount for the sandbox, and the volume's own can wait for bricks."""
    path = f"/srv/{number}"
    inside(node, "/run/mount.vol").write_text(volumes.client_volfile(VOLUME, "n1"))
    script = f"""
        [ -e /dev/fuse ] || mknod /dev/fuse c 10 229
        mkdir {path}
        {volumes.CLIENT} -f /run/mount.vol -p /run/mount.pid --attribute-timeout=0 {path}
        ls {path}
        kill -{number} $(cat /run/mount.pid)
        trap 'kill -KILL $(cat /run/mount.pid) || true' EXIT
        timeout 60 systemctl restart brick"""
    node.do("sh", "-ec", script)
    eventually(lambda: str(VOLUME.port) in node.do("ss", "-Hltn"), within_s=60)
