"""Installs Tryton and initializes its database once, because that takes minutes."""

import fcntl
import hashlib
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from hamgr.lab.lab import Progress
from hamgr.lab.netns import run
from tests.integration.install.images import CACHE, HOST_RELEASE, ROOT
from tests.integration.postgresql import tryton
from tests.integration.postgresql.cluster import AS_POSTGRES, DEBIAN_VERSION, programs

FILES = ROOT / "etc/examples/tryton"
REQUIREMENTS = FILES / "requirements.txt"
PREFIX = Path("/opt/tryton")
"""Where tryton.service expects the virtual environment."""


class Installation(NamedTuple):
    """Tryton's files in the cache. They must not be modified."""

    wheels: Path
    """All packages, for nodes that cannot reach a package index."""
    environment: Path
    """A virtual environment whose scripts work when it is mounted at PREFIX."""
    dump: Path
    """The initialized database, for pg_restore. The administrator has `tryton.PASSWORD`."""


def installation(progress: Progress = lambda text: None) -> Installation:
    """Return the cached files, after building those that are missing. Raises LabError."""
    key = hashlib.sha256(REQUIREMENTS.read_bytes() + tryton.PASSWORD.encode()).hexdigest()[:16]
    directory = CACHE / f"tryton-{HOST_RELEASE}-{key}"
    directory.mkdir(parents=True, exist_ok=True)
    cached = Installation(directory / "wheels", directory / "environment", directory / "crm.dump")
    steps: list[tuple[Path, str, Callable[[Installation], None]]] = [
        (cached.environment, "installing Tryton", _install),
        (cached.dump, "initializing Tryton's database (2 to 3 minutes, only once)", _initialize),
    ]
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for result, description, build in steps:
            if not result.exists():
                progress(f"{description} ...")
                began = time.monotonic()
                build(cached)
                progress(f"done in {time.monotonic() - began:.0f} s; cached in {result}")
    return cached


def _install(cached: Installation) -> None:
    unfinished = cached.environment.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    # The server runs as a dynamic user, which must be able to read the files.
    readable = ("sh", "-c", 'umask 022; exec "$@"', "sh")
    run(*readable, sys.executable, "-m", "venv", str(unfinished))
    pip = (*readable, str(unfinished / "bin/pip"), "-qq", "--disable-pip-version-check")
    run(*pip, "wheel", f"--wheel-dir={cached.wheels}", "-r", str(REQUIREMENTS))
    run(*pip, "install", "--no-index", f"--find-links={cached.wheels}", "-r", str(REQUIREMENTS))
    for script in unfinished.glob("bin/trytond*"):
        script.write_text(script.read_text().replace(str(unfinished), str(PREFIX)))
    unfinished.rename(cached.environment)


def _initialize(cached: Installation) -> None:
    binaries, scripts = programs(DEBIAN_VERSION), cached.environment / "bin"
    with _temporary_server() as sockets:
        server = (f"--host={sockets}", "--username=postgres")
        run(str(binaries / "createdb"), *server, tryton.DATABASE)
        (sockets / "password").write_text(tryton.PASSWORD)
        run(
            *("env", f"TRYTONPASSFILE={sockets}/password"),
            f"TRYTOND_DATABASE__URI=postgresql://postgres@/?host={sockets}",
            *(str(scripts / "python"), str(scripts / "trytond-admin"), "-d", tryton.DATABASE),
            *("-u", "sale_opportunity", "--activate-dependencies", "--password"),
            "--email=admin@example.com",
        )
        unfinished = cached.dump.with_suffix(".unfinished")
        run(str(binaries / "pg_dump"), *server, "-Fc", f"--file={unfinished}", tryton.DATABASE)
    unfinished.rename(cached.dump)


@contextmanager
def _temporary_server() -> Iterator[Path]:
    """Run a PostgreSQL server without a TCP port, and yield the directory of its socket."""
    with tempfile.TemporaryDirectory(prefix="hamgr-tryton-") as name:
        shutil.chown(name, "postgres", "postgres")

        def postgres(program: str, *arguments: str) -> None:
            path = str(programs(DEBIAN_VERSION) / program)
            run(*AS_POSTGRES, "env", "-C", name, path, "-D", f"{name}/data", *arguments)

        postgres("initdb", "--no-sync", "--auth=trust", "--encoding=UTF8", "--locale=C.UTF-8")
        options = f"-c listen_addresses= -c fsync=off -k {name}"
        postgres("pg_ctl", "start", f"--log={name}/log", "-o", options)
        try:
            yield Path(name)
        finally:
            postgres("pg_ctl", "stop", "--mode=fast")
