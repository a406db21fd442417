"""Builds the Debian package, and the root file systems of fresh Debian 12 nodes."""

import fcntl
import hashlib
import os
import re
import shutil
import sys
from collections.abc import Iterable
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


def root_file_system(packages: Iterable[str] = ()) -> Path:
    """Return a cached Debian system with these packages. It must not be modified.

    The first call takes a minute or two. Raises LabError.
    """
    names = ",".join(sorted({*SERVER_PACKAGES, *packages}))
    tree = CACHE / f"{RELEASE}-{hashlib.sha256(names.encode()).hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            unfinished = tree.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            _bootstrap(unfinished, names)
            unfinished.rename(tree)
    return tree


def _bootstrap(tree: Path, names: str) -> None:
    settings = run("apt-config", "dump", *(f"Acquire::{name}" for name in _NETWORK_SETTINGS))
    run(
        # If the build is killed, its mounts disappear with the namespace.
        *("unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=minbase"),
        f"--include={names}",
        *(f"--aptopt={line}" for line in settings.splitlines() if not line.endswith(' "";')),
        '--essential-hook=echo force-unsafe-io >"$1/etc/dpkg/dpkg.cfg.d/unsafe-io"',
        *(RELEASE, str(tree), *_mirrors()),
    )
    # Nodes reach only their local repository.
    for name in (_APT_SETTINGS, "etc/apt/sources.list", "etc/resolv.conf"):
        (tree / name).unlink(missing_ok=True)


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
