"""Builds the Debian package, and the root file systems of fresh Debian nodes.

The environment variable RELEASE selects the Debian release. The default is this machine's.
"""

import ast
import fcntl
import hashlib
import os
import platform
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable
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
_BUILD_PACKAGES = ("binutils", "ca-certificates", "python3-systemd", "python3-venv")
_BUILD_LIBRARIES = ("click", "packaging")
_PIP_SETTINGS = ("index-url", "proxy", "trusted-host", "default-timeout", "timeout")
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
_AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"
_ENTER_BUILDER = f"""
tree=$1 source=$2 output=$3 cache=$4 authorities=$5
shift 5
mount -t proc proc "$tree/proc"
mount -t tmpfs tmpfs "$tree/mnt"
cd "$tree/mnt"
mkdir -p source output cache/hamgr
mount --bind -o ro "$source" source
mount --bind "$output" output
mount --bind "$cache" cache/hamgr
cp "$authorities" authorities
touch "$tree/{_RESOLVER}"
mount --bind -o ro /{_RESOLVER} "$tree/{_RESOLVER}"
exec chroot "$tree" env -i PATH=/usr/bin:/usr/sbin LANG=C.UTF-8 TMPDIR=/mnt \
    XDG_CACHE_HOME=/mnt/cache PIP_CERT=/mnt/authorities "$@"
"""


def build_package(suffix: str = "") -> Path:
    """Return the package for this checkout, with `suffix` appended to its version.

    The package depends on the minor version of Python, so that of another release than this
    machine's is built in a chroot, which needs root. Raises LabError.
    """
    native, script = RELEASE == HOST_RELEASE, "packaging/build_deb.py"
    output = ROOT / "build" / ("" if native else RELEASE) / ("upgrade" if suffix else "")
    if native:
        built = run(sys.executable, str(ROOT / script), f"--suffix={suffix}", f"--output={output}")
    else:
        command = ("/opt/build/bin/python", f"/mnt/source/{script}", f"--suffix={suffix}")
        built = _run_in_builder(_builder(), output, *command, "--output=/mnt/output")
    return output / Path(built.splitlines()[-1]).name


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


def private_apt(scratch: Path, release: str, *arguments: str) -> None:
    """Run `apt-get source` or `download` in `scratch`, with its own lists. Raises LabError."""
    kind = "deb-src" if arguments[0] == "source" else "deb"
    selection = ("Origin: Debian", f"Release: {HOST_RELEASE}")
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *selection).split()[0]
    (scratch / "lists/partial").mkdir(parents=True)
    (scratch / "sources.list").write_text(
        f"{kind} [signed-by={_KEYRING}] {mirror} {release} main\n"
    )
    settings = {
        "Dir::Etc::SourceList": scratch / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State::Lists": scratch / "lists",
        "Dir::Cache": scratch,
    }
    apt = ["env", "-C", str(scratch), "apt-get", *(f"-o{k}={v}" for k, v in settings.items())]
    run(*apt, "update")
    run(*apt, *arguments)


def _builder() -> Path:
    """Return a cached Debian system whose environment /opt/build can run build_deb.py."""
    pins = (ROOT / "constraints.txt").read_text().splitlines()
    libraries = [pin for pin in pins if pin.partition("==")[0] in _BUILD_LIBRARIES]
    install = 'python3 -m venv --system-site-packages /opt/build; /opt/build/bin/pip install "$@"'

    def build(tree: Path) -> None:
        _bootstrap(tree, list(_BUILD_PACKAGES))
        _run_in_builder(tree, ROOT / "build", "sh", "-ec", install, "sh", *libraries)

    return _cached([*_BUILD_PACKAGES, *libraries], build)


def _run_in_builder(tree: Path, output: Path, *command: str) -> str:
    """Run a command that sees the checkout as /mnt/source and `output` as /mnt/output."""
    output.mkdir(parents=True, exist_ok=True)
    pip = _pip_settings()
    variables = {f"PIP_{k.upper().replace('-', '_')}": pip[k] for k in _PIP_SETTINGS if k in pip}
    for name, value in os.environ.items():
        if name.lower().endswith("_proxy") or name == "SOURCE_DATE_EPOCH":
            variables[name] = value
    paths = map(str, (tree, ROOT, output, CACHE, pip.get("cert", _AUTHORITIES)))
    arguments = (*paths, *(f"{name}={value}" for name, value in variables.items()), *command)
    # The arguments are passed on standard input, because a URL can contain a password.
    script = f"set -- {shlex.join(arguments)}{_ENTER_BUILDER}"
    return run(*_PRIVATE_PROCESSES, "sh", "-e", script=script)


def _pip_settings() -> dict[str, str]:
    """Return this machine's settings for pip. The environment overrides the files."""
    listed = run(sys.executable, "-m", "pip", "config", "list")
    return {
        name: ast.literal_eval(value)
        for section in ("global", "install", ":env:")
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.*)", listed, re.MULTILINE)
    }


def _cached(names: list[str], build: Callable[[Path], None]) -> Path:
    if RELEASE not in RELEASES:
        raise LabError(f'"{RELEASE}" is not supported; set RELEASE to {" or ".join(RELEASES)}')
    if os.geteuid():
        raise LabError(f"only root can create and enter a Debian {RELEASE} system; use sudo")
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
        *(*_PRIVATE_PROCESSES, "chroot", str(tree)),
        *("env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", install, "sh", *names),
    )
    shutil.rmtree(tree / "var/lib/apt/lists")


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
