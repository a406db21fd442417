"""Disks that lose unflushed data in a power cut, and can hang, slow down, fill up or fail.

A disk is an ext4 file system on a loop device. Its image lies on a second such file system, the
backing store. While the backing store is frozen, the disk completes no write. Torn and reordered
sectors are not modelled.

The requests used here would also freeze or shut down one of the machine's own file systems. Every
fault therefore gets its descriptor from `LoopMount.opened`, which verifies the device.
"""

import errno
import fcntl
import os
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.lab.netns import run
from tests.lab.spec import LabError

STALL_MAX_S = 900.0
"""A hung or slow disk recovers after this time, because it blocks every sync(2) on the machine."""

# From linux/major.h, linux/fs.h, linux/ext4.h and linux/loop.h.
_LOOP_MAJOR = 7
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_EXT4_IOC_SHUTDOWN, _NOLOGFLUSH = 0x8004587D, struct.pack("I", 2)
_LOOP_SET_STATUS64, _LOOP_GET_STATUS64 = 0x4C04, 0x4C05
_LOOP_INFO_BYTES, _SIZELIMIT_OFFSET = 232, 32

_SECTOR_BYTES, _BLOCK_BYTES = 512, 4096
_BALLAST = ".ballast"
_POLL_S = 0.02


class LoopMount:
    """An ext4 image and its mount point. All methods raise LabError."""

    def __init__(self, image: Path, path: Path) -> None:
        self.image, self.path = image, path

    def create(self, size_mb: int, *options: str) -> None:
        """Create a sparse image and mount it. `options` are for mke2fs(8)."""
        self.path.mkdir(parents=True)
        self.image.touch(exist_ok=False)
        layout = ("-b", str(_BLOCK_BYTES), "-m", "0", "-E", "assume_storage_prezeroed=1")
        run("mkfs.ext4", "-q", *layout, *options, str(self.image), f"{size_mb}M")
        self.mount()
        (self.path / "lost+found").rmdir()

    def mount(self) -> None:
        """Mount the image through a new device. `mount -o loop` could reuse a failed one."""
        device = run("losetup", "--find", "--show", str(self.image)).strip()
        try:
            run("mount", "-t", "ext4", "-o", "noatime", device, str(self.path))
        finally:
            run("losetup", "--detach", device)  # The kernel defers this until the unmount.

    def unmount(self) -> None:
        """Unmount the image if it is mounted."""
        unmount(self.path)

    @contextmanager
    def opened(self) -> Iterator[int]:
        """Yield a descriptor of the mount point, if it is on a loop device with this image."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            device = _sysfs(descriptor)
            if (
                os.major(os.fstat(descriptor).st_dev) != _LOOP_MAJOR
                or (device / "loop/backing_file").read_text() != f"{self.image.resolve()}\n"
            ):
                raise LabError(f"refusing a disk fault: {self.path} is not a mount of {self.image}")
            yield descriptor
        finally:
            os.close(descriptor)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Flush the file system, and suspend all writes to it during the block."""
        with self.opened() as descriptor:
            try:
                fcntl.ioctl(descriptor, _FIFREEZE)
                yield
            finally:
                self.thaw()

    def thaw(self) -> None:
        """Resume the writes if they are suspended."""
        with self.opened() as descriptor:
            try:
                fcntl.ioctl(descriptor, _FITHAW)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise


class Disk:
    """One disk. Its state is in `directory`, so several processes can control it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = directory / "files"
        """The mount point of the disk's file system."""
        self._backing = LoopMount(directory / "backing.img", directory / "backing")
        self._files = LoopMount(self._backing.path / "disk.img", self.path)
        self.snapshot, self._stalled = directory / "snapshot.img", directory / "stalled"

    def create(self, size_mb: int) -> None:
        """Create and mount an empty disk. It uses only as much space as is written to it."""
        self._backing.create(2 * size_mb, "-O", "^has_journal", "-N", "16")
        self._files.create(size_mb)
        self._defer_commits()

    def flush(self) -> None:
        """Make everything on this disk durable. A global sync would hide other disks' losses."""
        run("sync", "--file-system", str(self.path))

    def trim(self) -> None:
        """Flush the disk, and free the parts of its images that hold only deleted data."""
        for mount in (self._files, self._backing):
            with mount.opened():
                run("sync", "--file-system", str(mount.path))
                run("fstrim", str(mount.path))

    def cut_power(self) -> None:
        """Discard the unflushed data. All access fails until `restart`."""
        self._resume()
        with self._files.opened() as descriptor:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _NOLOGFLUSH)
            # Another mount namespace can keep this file system alive. It must write no more.
            _fail_device(descriptor)

    def restart(self, *, from_snapshot: bool = False) -> None:
        """Check and mount the file system after `cut_power`, as a boot does."""
        self._files.unmount()
        image = str(self._files.image)
        if from_snapshot:
            run("cp", "--sparse=always", str(self.snapshot), image)
        check = subprocess.run(["e2fsck", "-y", image], capture_output=True, text=True, check=False)
        if check.returncode > 1:
            raise LabError(f"cannot repair {image}: {check.stdout}{check.stderr}")
        self._files.mount()
        self._defer_commits()

    def take_snapshot(self) -> None:
        """Save the flushed content for `restart`, as a storage array does. This ends a stall."""
        self._resume()
        with self._backing.frozen():
            run("cp", "--sparse=always", str(self._files.image), str(self.snapshot))

    def hang(self) -> None:
        """Complete no write until `repair` or a power cut. Reads and buffered writes work."""
        self.slow_down(STALL_MAX_S)

    def slow_down(self, delay_s: float = 0.2) -> None:
        """Delay each write to the device by up to `delay_s`, until `repair` or a power cut."""
        self._resume()
        self._stalled.touch()
        command = (sys.executable, "-m", __spec__.name, str(self.directory), str(delay_s))
        with subprocess.Popen(
            ["setsid", "--fork", *command],
            cwd=Path(__file__).parents[3],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            assert process.stdout is not None
            if (line := process.stdout.readline()) != "\n":
                raise LabError(f"cannot stall {self.path}: {line}{process.stdout.read()}")

    def fill(self) -> None:
        """Use up all free space, also that of root, until `repair`. This ends a stall."""
        self._resume()
        with self._files.opened() as directory, _unless_failed():
            ballast = os.open(_BALLAST, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=directory)
            try:
                size = self._files.image.stat().st_size
                while size >= _BLOCK_BYTES:
                    try:
                        os.posix_fallocate(ballast, os.fstat(ballast).st_size, size)
                    except OSError:
                        size //= 2
                os.fsync(ballast)
            finally:
                os.close(ballast)

    def fail(self) -> None:
        """Answer each request to the device with EIO until a power cut. Cached reads work."""
        self._resume()
        with self._files.opened() as descriptor:
            _fail_device(descriptor)

    @property
    def has_failed(self) -> bool:
        """Whether the device answers with EIO."""
        with self._files.opened() as descriptor:
            return int((_sysfs(descriptor) / "loop/sizelimit").read_text()) != 0

    def repair(self) -> None:
        """End `hang`, `slow_down` and `fill`."""
        self._resume()
        with self._files.opened() as directory, suppress(FileNotFoundError), _unless_failed():
            os.unlink(_BALLAST, dir_fd=directory)
            os.fsync(directory)

    def remove(self) -> None:
        """Unmount the disk, even if it was only partly created."""
        self._resume()
        if os.path.ismount(self.path) and self.has_failed:
            self.cut_power()
        self._files.unmount()
        self._backing.unmount()

    def stall(self, delay_s: float) -> None:
        """Freeze the backing store repeatedly. This is the process that `slow_down` starts."""
        end, is_announced = time.monotonic() + STALL_MAX_S, False
        with self._stalled.open() as marker:
            fcntl.flock(marker, fcntl.LOCK_EX)
            while self._stalled.exists() and time.monotonic() < end:
                with self._backing.frozen():
                    is_announced = is_announced or bool(os.write(sys.stdout.fileno(), b"\n"))
                    until = time.monotonic() + delay_s
                    while self._stalled.exists() and time.monotonic() < until:
                        time.sleep(_POLL_S)
                time.sleep(0.002)

    def _resume(self) -> None:
        with suppress(FileNotFoundError), self._stalled.open() as marker:
            self._stalled.unlink()
            fcntl.flock(marker, fcntl.LOCK_EX)  # Wait for the stalling process to exit.
        if os.path.ismount(self._backing.path):
            self._backing.thaw()
        # On a failed device, ext4 can repeat a truncation until its shutdown, which blocks a thaw.
        if os.path.ismount(self.path) and not self.has_failed:
            self._files.thaw()

    def _defer_commits(self) -> None:
        """Keep ext4's periodic commit from hiding a missing fsync."""
        with self._files.opened():
            run("mount", "-o", "remount,commit=300", str(self.path))


def unmount(path: Path) -> None:
    """Detach the mount at `path`, if any, even if it is in use or answers with EIO."""
    if f" {path.parent.resolve() / path.name} " in Path("/proc/self/mounts").read_text():
        run("umount", "--lazy", "--no-canonicalize", str(path))


def _sysfs(descriptor: int) -> Path:
    device = os.fstat(descriptor).st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()


def _fail_device(descriptor: int) -> None:
    """Shrink the loop device of a file to one sector, which ext4 does not use."""
    with open(f"/dev/{_sysfs(descriptor).name}", "rb", buffering=0) as device:
        info = bytearray(_LOOP_INFO_BYTES)
        fcntl.ioctl(device, _LOOP_GET_STATUS64, info)
        struct.pack_into("Q", info, _SIZELIMIT_OFFSET, _SECTOR_BYTES)
        fcntl.ioctl(device, _LOOP_SET_STATUS64, info)


@contextmanager
def _unless_failed() -> Iterator[None]:
    """Ignore the errors of a disk that has another fault already."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EIO, errno.EROFS, errno.ENOSPC):
            raise


if __name__ == "__main__":
    Disk(Path(sys.argv[1])).stall(float(sys.argv[2]))
