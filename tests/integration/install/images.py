"""Builds the Debian package, and the root file systems of fresh Debian 12 nodes."""

import fcntl
import hashlib
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from hamgr.lab.netns import run
from hamgr.lab.spec import LabError

ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hamgr"
RELEASE = "bookworm"
SERVER_PACKAGES = ("systemd-sysv", "dbus", "iproute2", "iputils-ping", "openssh-server", "procps")
"""What a minimal server has in addition to Debian's required packages."""
_NETWORK_SETTINGS = ("http", "https", "Check-Date", "Check-Valid-Until")
_APT_SETTINGS = "etc/apt/apt.conf.d/99mmdebstrap"
_SOURCES, _RESOLVER, _POLICY = "etc/apt/sources.list", "etc/resolv.conf", "usr/sbin/policy-rc.d"
_ONLY_FOR_BUILDING = (_APT_SETTINGS, _SOURCES, _RESOLVER, _POLICY)
_PRIVATE_MOUNTS = ("unshare", "--mount")
"""If a build is killed, its mounts disappear with the namespace."""


def build_package(suffix: str = "") -> Path:
    """Return the package for this checkout, with `suffix` appended to its version."""
    output = ROOT / "build" / ("upgrade" if suffix else "")
    script = str(ROOT / "packaging/build_deb.py")
    built = run(sys.executable, script, f"--suffix={suffix}", f"--output={output}")
    return Path(built.splitlines()[-1])


def dependencies(package: Path) -> list[str]:
    """Return the names of the packages that apt would choose for the package's Depends field."""
    field = run("dpkg-deb", "--field", str(package), "Depends")
    return [re.split(r"[ |(]", entry.strip())[0] for entry in field.split(",")]


def root_file_system(packages: Iterable[str], extra: Iterable[str] = ()) -> Path:
    """Return a cached Debian system with these packages. It must not be modified.

    The first call takes a minute. Systems that differ only in `extra` share that work. Raises
    LabError.
    """
    names, more = sorted({*SERVER_PACKAGES, *packages}), sorted(extra)
    base = _cached(names, lambda tree: _bootstrap(tree, names))
    return _cached([*names, *more], lambda tree: _extend(base, tree, more))


def _cached(names: list[str], build: Callable[[Path], None]) -> Path:
    tree = CACHE / f"{RELEASE}-{hashlib.sha256(','.join(names).encode()).hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            unfinished = tree.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            build(unfinished)
            for name in _ONLY_FOR_BUILDING:
                (unfinished / name).unlink(missing_ok=True)
            unfinished.rename(tree)
    return tree


def _bootstrap(tree: Path, names: list[str]) -> None:
    run(
        *_PRIVATE_MOUNTS,
        *("mmdebstrap", "--mode=root", "--variant=minbase", f"--include={','.join(names)}"),
        *(f"--aptopt={line}" for line in _apt_settings()),
        '--essential-hook=echo force-unsafe-io >"$1/etc/dpkg/dpkg.cfg.d/unsafe-io"',
        *(RELEASE, str(tree), *_mirrors()),
    )


def _extend(base: Path, tree: Path, names: list[str]) -> None:
    run("cp", "--archive", "--reflink=auto", str(base), str(tree))
    (tree / _APT_SETTINGS).write_text("\n".join(_apt_settings()))
    (tree / _SOURCES).write_text("\n".join(_mirrors()))
    shutil.copy(f"/{_RESOLVER}", tree / _RESOLVER)
    (tree / _POLICY).write_text("#!/bin/sh\nexit 101\n")  # Start no services.
    (tree / _POLICY).chmod(0o755)
    install = (
        "mount -t proc proc /proc; apt-get update; "
        'apt-get install -y --no-install-recommends "$@"; apt-get clean'
    )
    run(
        *(*_PRIVATE_MOUNTS, "--pid", "--fork", "--kill-child", "chroot", str(tree)),
        *("env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", install, "sh", *names),
    )
    shutil.rmtree(tree / "var/lib/apt/lists")


def _apt_settings() -> list[str]:
    """Return this machine's settings for reaching a mirror, such as a proxy."""
    settings = run("apt-config", "dump", *(f"Acquire::{name}" for name in _NETWORK_SETTINGS))
    return [line for line in settings.splitlines() if not line.endswith(' "";')]


def _mirrors() -> list[str]:
    """Return this machine's sources for Debian 12, in the format of sources.list(5)."""
    template = "deb $(REPO_URI) $(RELEASE) main"
    lines = run("apt-get", "indextargets", "--format", template, "Origin: Debian").splitlines()
    mirrors = sorted(
        {line for line in lines if re.search(rf" {RELEASE}(-security|-updates)? ", line)}
    )
    if not mirrors:
        raise LabError(f"apt knows no mirror for Debian {RELEASE}; run `apt-get update`")
    return mirrors
