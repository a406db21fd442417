"""Installs a Python application and initializes its database once, because that is slow."""

import fcntl
import hashlib
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.integration.install import images
from tests.integration.install.images import CACHE, HOST_RELEASE, ROOT
from tests.integration.postgresql.cluster import AS_POSTGRES, DEBIAN_VERSION, programs
from tests.integration.postgresql.writer import DATABASE, USER
from tests.lab.lab import Progress
from tests.lab.netns import run

HANDWRITTEN = ROOT / "tests/integration/handwritten"
"""Tryton and Creme with hand-written groups and units."""
READABLE = ("sh", "-c", 'umask 022; exec "$@"', "sh")
"""Prefix for a command whose files the server's user must be able to read."""
_INSTALL_IN_SYSTEM = """
system=$1 wheels=$2 environment=$3 prefix=$4
mount -t tmpfs tmpfs "$system/opt"
mount -t tmpfs tmpfs "$system/tmp"
mount --bind --mkdir "$wheels" "$system/tmp/wheels"
mount --bind --mkdir "$environment" "$system$prefix"
chroot "$system" env -i /usr/bin/python3 -m venv "$prefix"
cd "$system"
chroot . env -i "$prefix/bin/pip" install -qq --no-cache-dir --no-index --no-deps tmp/wheels/*
"""
"""Runs in a private mount namespace, and leaves the cached system unchanged."""
_EXPECT_FOREIGN_KEYS = f"""
CREATE TABLE sample (id integer PRIMARY KEY {" REFERENCES sample" * 100});
ANALYZE pg_constraint;
DROP TABLE sample;
"""
"""The statistics of a new database say that it has no foreign keys, and they cannot be updated
while Tryton creates all tables in one transaction. Each of its queries for the foreign keys of a
table would then take about a second, because the planner chooses nested loops.
"""


class Installation(NamedTuple):
    """An application's files in the cache. They must not be modified."""

    wheels: Path
    """All packages, for nodes that cannot reach a package index."""
    environment: Path
    """A virtual environment whose scripts work when it is mounted at the application's prefix."""
    dump: Path
    """The initialized database, for pg_restore."""


Step = tuple[Path, str, Callable[[], None]]
"""A file, a description, and the function that creates the file when all its work is done."""


def locate(name: str, inputs: bytes) -> Installation:
    """Return the paths for an installation that depends on `inputs`."""
    directory = CACHE / f"{name}-{HOST_RELEASE}-{hashlib.sha256(inputs).hexdigest()[:16]}"
    directory.mkdir(parents=True, exist_ok=True)
    return Installation(directory / "wheels", directory / "environment", directory / "crm.dump")


def complete(cached: Installation, steps: Iterable[Step], progress: Progress) -> None:
    """Run the steps whose files are missing. Raises LabError."""
    with cached.dump.parent.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for result, description, build in steps:
            if not result.exists():
                progress(f"{description} ...")
                began = time.monotonic()
                build()
                progress(f"{description}: done in {time.monotonic() - began:.0f} s; see {result}")


def install(cached: Installation, requirements: Path, prefix: Path) -> None:
    """Create the wheels and the environment."""
    unfinished = cached.environment.with_suffix(".unfinished")
    for directory in (unfinished, cached.wheels):
        shutil.rmtree(directory, ignore_errors=True)
    run(*READABLE, sys.executable, "-m", "venv", "--without-pip", str(unfinished))
    options = (f"--python={unfinished}/bin/python", "-qq", "--disable-pip-version-check")
    pip = (*READABLE, sys.executable, "-m", "pip", *options)
    run(*pip, "wheel", f"--wheel-dir={cached.wheels}", "-r", str(requirements))
    run(*pip, "install", "--no-index", "--no-deps", *map(str, cached.wheels.glob("*.whl")))
    for script in unfinished.glob("bin/*"):
        if script.is_file() and not script.is_symlink():
            script.write_bytes(script.read_bytes().replace(bytes(unfinished), bytes(prefix)))
    unfinished.rename(cached.environment)


def for_nodes(cached: Installation, requirements: Path, prefix: Path) -> Installation:
    """Return the installation for the Python of the nodes' Debian release. Raises LabError.

    `prefix` must be below /opt. The database is that of `cached`.
    """
    if images.RELEASE == HOST_RELEASE:
        return cached
    directory = cached.dump.parent / images.RELEASE
    other = Installation(directory / "wheels", directory / "environment", cached.dump)

    def build() -> None:
        system = images.root_file_system(("python3-venv",))
        version = (system / "usr/bin/python3").readlink().name.removeprefix("python")
        unfinished = other.environment.with_suffix(".unfinished")
        shutil.rmtree(directory, ignore_errors=True)
        run(*READABLE, "mkdir", "-p", str(unfinished))
        # The wheels that this machine has built from source are pure Python, and suit any version.
        run(
            *(*READABLE, sys.executable, "-m", "pip", "-qq", "download", "--only-binary=:all:"),
            *(f"--python-version={version}", f"--find-links={cached.wheels}"),
            *(f"--dest={other.wheels}", "-r", str(requirements)),
        )
        paths = map(str, (system, other.wheels, unfinished, prefix))
        run(*READABLE, "unshare", "--mount", "sh", "-ec", _INSTALL_IN_SYSTEM, "sh", *paths)
        unfinished.rename(other.environment)

    complete(cached, [(other.environment, "", build)], lambda text: None)
    return other


def script(cached: Installation, name: str) -> tuple[str, ...]:
    """Return the command that runs one of the environment's scripts on this machine."""
    return str(cached.environment / "bin/python"), str(cached.environment / "bin" / name)


@contextmanager
def dumped_database(cached: Installation) -> Iterator[Path]:
    """Yield the socket directory of an empty database, and afterwards store it as the dump."""
    binaries, unfinished = programs(DEBIAN_VERSION), cached.dump.with_suffix(".unfinished")
    with _temporary_server() as sockets:
        server = (f"--host={sockets}", "--username=postgres")
        run(str(binaries / "createuser"), *server, USER)
        run(str(binaries / "createdb"), *server, f"--owner={USER}", DATABASE)
        run(str(binaries / "psql"), *server, "-X", f"--command={_EXPECT_FOREIGN_KEYS}", DATABASE)
        yield sockets
        run(*READABLE, str(binaries / "pg_dump"), *server, "-Fc", f"-f{unfinished}", DATABASE)
    unfinished.rename(cached.dump)


@contextmanager
def _temporary_server() -> Iterator[Path]:
    """Run a PostgreSQL server without a TCP port, and yield the directory of its socket."""
    with tempfile.TemporaryDirectory(prefix="hamgr-dump-") as name:
        shutil.chown(name, "postgres", "postgres")

        def postgres(program: str, *arguments: str) -> None:
            path = str(programs(DEBIAN_VERSION) / program)
            run(*AS_POSTGRES, "env", "-C", name, path, "-D", f"{name}/data", *arguments)

        postgres("initdb", "--no-sync", "--auth=trust", "--encoding=UTF8", "--locale=C.UTF-8")
        # Autovacuum would undo _EXPECT_FOREIGN_KEYS.
        options = f"-c listen_addresses= -c fsync=off -c autovacuum=off -c jit=off -k {name}"
        postgres("pg_ctl", "start", f"--log={name}/log", "-o", options)
        try:
            yield Path(name)
        finally:
            postgres("pg_ctl", "stop", "--mode=fast")
