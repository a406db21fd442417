"""Obtains the inputs of Pacemaker's scheduler tests from Debian's source package."""

import fcntl
import tarfile
import tempfile
from pathlib import Path

from tests.integration.install.images import CACHE, HOST_RELEASE, private_apt


def scheduler_inputs() -> list[Path]:
    """Return the CIBs of cts/scheduler, which are downloaded once. Raises LabError."""
    directory = CACHE / f"pacemaker-scheduler-{HOST_RELEASE}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
                _extract(_download(Path(scratch)), Path(scratch, "xml")).rename(directory)
    return sorted(directory.glob("*.xml"))


def _download(scratch: Path) -> Path:
    private_apt(scratch, HOST_RELEASE, "source", "--download-only", "pacemaker")
    return next(scratch.glob("pacemaker_*.orig.tar.*"))


def _extract(archive: Path, directory: Path) -> Path:
    directory.mkdir()
    with tarfile.open(archive) as tar:
        for member in tar:
            path = Path(member.name)
            if path.match("cts/scheduler/xml/*.xml") and (file := tar.extractfile(member)):
                (directory / path.name).write_bytes(file.read())
    return directory
