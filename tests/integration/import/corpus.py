"""Obtains the inputs of Pacemaker's scheduler tests from Debian's source package."""

import fcntl
import tarfile
import tempfile
from pathlib import Path

from hamgr.lab.netns import run
from tests.integration.install.images import CACHE, HOST_RELEASE

_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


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
    """Run apt with private lists, because the machine may have no deb-src entries."""
    selection = ("Origin: Debian", f"Release: {HOST_RELEASE}")
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *selection).split()[0]
    (scratch / "lists/partial").mkdir(parents=True)
    (scratch / "sources.list").write_text(
        f"deb-src [signed-by={_KEYRING}] {mirror} {HOST_RELEASE} main\n"
    )
    settings = {
        "Dir::Etc::SourceList": scratch / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State::Lists": scratch / "lists",
        "Dir::Cache": scratch,
    }
    apt = ["env", "-C", str(scratch), "apt-get", *(f"-o{k}={v}" for k, v in settings.items())]
    run(*apt, "update")
    run(*apt, "source", "--download-only", "pacemaker")
    return next(scratch.glob("pacemaker_*.orig.tar.*"))


def _extract(archive: Path, directory: Path) -> Path:
    directory.mkdir()
    with tarfile.open(archive) as tar:
        for member in tar:
            path = Path(member.name)
            if path.match("cts/scheduler/xml/*.xml") and (file := tar.extractfile(member)):
                (directory / path.name).write_bytes(file.read())
    return directory
