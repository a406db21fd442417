"""Builds the Debian package, and the root file systems of fresh Debian nodes.

The environment variable RELEASE selects the Debian release. The default is this machine's.
"""

import fcntl
import hashlib
import os
import platform
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from tests.lab.netns import run
from tests.lab.spec import LabError

ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hamgr"
RELEASES = ("bookworm", "trixie")
HOST_RELEASE = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
RELEASE = os.environ.get("RELEASE") or HOST_RELEASE
SERVER_PACKAGES = ("systemd-sysv", "dbus", "iproute2", "iputils-ping", "openssh-server", "procps")
"""What a minimal server has in addition to Debian's required packages."""
_NETWORK_SETTINGS = ("http", "https", "Check-Date", "Check-Valid-Until")
_APT_SETTINGS = "etc/apt/apt.conf.d/99mmdebstrap"
_SOURCES, _RESOLVER, _POLICY = "etc/apt/sources.list", "etc/resolv.conf", "usr/sbin/policy-rc.d"
_ONLY_FOR_BUILDING = (_APT_SETTINGS, _SOURCES, _RESOLVER, _POLICY)
_PRIVATE_MOUNTS = ("unshare", "--mount")
"""If a build is killed, its mounts disappear with the namespace."""
_PRIVATE_PROCESSES = (*_PRIVATE_MOUNTS, "--pid", "--fork", "--kill-child")
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def build_package(suffix: str = "") -> Path:
    """Return the package for this checkout, with `suffix` appended to its version.

    Raises LabError.
    """
    script, output = ROOT / "packaging/build_deb.py", ROOT / "build" / ("upgrade" if suffix else "")
    built = run(sys.executable, str(script), f"--suffix={suffix}", f"--output={output}")
    return Path(built.splitlines()[-1])


def build_release(commit: str) -> Path:
    """Return the package of an earlier commit for this machine's release. Raises LabError.

    Its version is lower than that of the checkout's package.
    """
    output = ROOT / "build" / commit
    if not any(output.glob("*.deb")):
        with tempfile.TemporaryDirectory() as source:
            run("git", "-C", str(ROOT), "archive", f"--output={source}/tree.tar", commit)
            run("tar", "-C", source, "-xf", f"{source}/tree.tar")
            script = f"{source}/packaging/build_deb.py"
            run(sys.executable, script, "--suffix=~old", f"--output={output}")
    return next(output.glob("*.deb"))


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


def private_apt(
    scratch: Path, release: str, *arguments: str, options: Mapping[str, object] | None = None
) -> str:
    """Run apt-get in `scratch`, with its own lists and cache, and return its output.

    The command must only download. Raises LabError.
    """
    kind = "deb-src" if arguments[0] == "source" else "deb"
    selection = ("Origin: Debian", f"Release: {HOST_RELEASE}")
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *selection).split()[0]
    apt = _private_options(scratch, [f"{kind} {mirror} {release} main"], options or {})
    return run("env", "-C", str(scratch), "apt-get", *apt, *arguments)


@cache
def apt_options() -> list[str]:
    """Return the options with which apt sees the packages of RELEASE. Raises LabError."""
    if RELEASE == HOST_RELEASE:
        return []
    return _private_options(CACHE / f"apt-{RELEASE}", _mirrors(), {})


def _private_options(scratch: Path, sources: list[str], options: Mapping[str, object]) -> list[str]:
    for directory in ("lists", "archives"):
        (scratch / directory / "partial").mkdir(parents=True, exist_ok=True)
    lines = (line.replace(" ", f" [signed-by={_KEYRING}] ", 1) for line in sources)
    (scratch / "sources.list").write_text("".join(f"{line}\n" for line in lines))
    settings = {
        "Dir::Etc::SourceList": scratch / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State::Lists": scratch / "lists",
        "Dir::Cache": scratch,
        **options,
    }
    arguments = [f"-o{key}={value}" for key, value in settings.items()]
    run("apt-get", *arguments, "update")
    return arguments


def _cached(names: list[str], build: Callable[[Path], None]) -> Path:
    if RELEASE not in RELEASES:
        raise LabError(f'"{RELEASE}" is not supported; set RELEASE to {" or ".join(RELEASES)}')
    if os.geteuid():
        raise LabError(f"only root can create and enter a Debian {RELEASE} system; use sudo")
    tree = CACHE / f"{RELEASE}-{hashlib.sha256(','.join(names).encode()).hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with _timeout_paused(), tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            unfinished = tree.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            build(unfinished)
            for name in _ONLY_FOR_BUILDING:
                (unfinished / name).unlink(missing_ok=True)
            unfinished.rename(tree)
    return tree


@contextmanager
def _timeout_paused() -> Iterator[None]:
    """Stop the timer of pytest-timeout, because a first build can take most of a test's time."""
    remaining_s, _ = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        if remaining_s:
            signal.setitimer(signal.ITIMER_REAL, remaining_s)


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
        *(*_PRIVATE_PROCESSES, "chroot", str(tree)),
        *("env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", install, "sh", *names),
    )
    shutil.rmtree(tree / "var/lib/apt/lists")
    # NGINX's default site takes port 80, and cron would run Debian's jobs at random points of a
    # test. A test that concerns one of these units enables it.
    for unit in ("nginx.service", "cron.service"):
        (tree / "etc/systemd/system/multi-user.target.wants" / unit).unlink(missing_ok=True)


def _apt_settings() -> list[str]:
    """Return this machine's settings for reaching a mirror, such as a proxy."""
    settings = run("apt-config", "dump", *(f"Acquire::{name}" for name in _NETWORK_SETTINGS))
    return [line for line in settings.splitlines() if not line.endswith(' "";')]


def _mirrors() -> list[str]:
    """Return the sources for RELEASE on this machine's mirrors, as lines of sources.list(5)."""
    template = "deb $(REPO_URI) $(RELEASE) main"
    lines = run("apt-get", "indextargets", "--format", template, "Origin: Debian").splitlines()
    suite = re.compile(rf" {HOST_RELEASE}(?=(-security|-updates)? )")
    mirrors = sorted({suite.sub(f" {RELEASE}", line) for line in lines if suite.search(line)})
    if not mirrors:
        raise LabError(f"apt knows no mirror for Debian {HOST_RELEASE}; run `apt-get update`")
    return mirrors
