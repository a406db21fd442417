"""Build the boot files of a test VM from Debian's kernel and a static BusyBox.

Both packages are downloaded and unpacked, but not installed. The VM mounts the host's root file
system read-only over 9p, so it needs no disk image.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
CACHE = ROOT / "build/vm"
KERNEL, BUSYBOX = "linux-image-amd64", "busybox-static"
PROGRAMS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "modprobe": "kmod",
    "cpio": "cpio",
    "apt-get": "apt",
}
"""The required programs and their Debian packages."""
MODULES = ("virtio_pci", "9p", "9pnet_virtio", "overlay", "e1000")
"""Modules that are loaded, with their dependencies, before the root file system is mounted."""
WATCHDOGS = ("softdog", "i6300esb")
"""Modules that are included in the initramfs and loaded by the tests."""
DOWNLOAD_S = 300


class BootFilesError(Exception):
    """A required program or package is not available."""


class BootFiles:
    """The paths of a kernel and an initramfs."""

    def __init__(self, folder: Path) -> None:
        self.kernel, self.initramfs = folder / "vmlinuz", folder / "initramfs"


def kit() -> BootFiles:
    """Return the boot files, downloading them on first use. Raise BootFilesError on failure."""
    missing = [package for program, package in PROGRAMS.items() if not shutil.which(program)]
    if missing:
        raise BootFilesError(f"not installed: {', '.join(missing)}")
    cached = CACHE / "kit"
    if not cached.is_dir():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            _make(Path(folder))
    _initramfs(cached)  # Always rebuilt, because it is small and its sources may have changed.
    return BootFiles(cached)


def _make(folder: Path) -> None:
    """Download and unpack the packages into the cache."""
    unpacked = folder / "kit"
    for package in (_newest_kernel(), BUSYBOX):
        _run("apt-get", "download", "-q", package, cwd=folder)
    for file in folder.glob("*.deb"):
        _run("dpkg-deb", "-x", str(file), str(unpacked))
    (kernel,) = (unpacked / "boot").glob("vmlinuz-*")
    kernel.rename(unpacked / "vmlinuz")
    _run("depmod", "-b", str(unpacked), _version(unpacked))
    with contextlib.suppress(OSError):  # A concurrent run has already filled the cache.
        unpacked.rename(CACHE / "kit")


def _newest_kernel() -> str:
    """Return the name of the kernel package on which the metapackage depends."""
    output = _run("apt-cache", "depends", KERNEL)
    names = [line.split()[-1] for line in output.splitlines() if "Depends: linux-image-" in line]
    if not names:
        raise BootFilesError(f"apt cannot find the package {KERNEL}")
    return names[0]


def _version(unpacked: Path) -> str:
    (version,) = os.listdir(unpacked / "lib/modules")
    return version


def _initramfs(cached: Path) -> None:
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        folder = Path(name)
        (folder / "m").mkdir()
        shutil.copy(cached / "bin/busybox", folder / "busybox")
        order = []
        for module in (*MODULES, *WATCHDOGS):
            output = _run(
                "modprobe", "-d", str(cached), "-S", _version(cached), "--show-depends", module
            )
            files = [
                Path(line.split()[1]) for line in output.splitlines() if line.startswith("insmod")
            ]
            for file in files:
                shutil.copy(file, folder / "m")
            order += [file.name for file in files if module in MODULES]
        (folder / "m/order").write_text("\n".join(dict.fromkeys(order)) + "\n")
        (folder / "init").write_text((Path(__file__).parent / "init").read_text())
        (folder / "init").chmod(0o755)
        archive = folder.with_suffix(".cpio")
        names = "\n".join(str(path.relative_to(folder)) for path in folder.rglob("*"))
        with archive.open("wb") as out:
            subprocess.run(
                ["cpio", "-o", "-H", "newc", "--quiet"],
                cwd=folder,
                check=True,
                stdout=out,
                input=names.encode(),
            )
        archive.rename(cached / "initramfs")


def _run(*argv: str, cwd: Path = ROOT) -> str:
    try:
        return subprocess.run(
            argv, check=True, capture_output=True, text=True, cwd=cwd, timeout=DOWNLOAD_S
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        output = getattr(error, "stderr", "") or str(error)
        raise BootFilesError(f"{' '.join(argv)}: {output.strip()[-300:]}") from error
