"""The wrapper around the real restic, with a repository in a temporary directory."""

import subprocess
import time
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from hamgr.adapters import restic as module
from hamgr.adapters.restic import (
    LockedRepository,
    MissingRepository,
    Restic,
    ResticError,
    tag_options,
)

pytestmark = pytest.mark.nightly


@dataclass(frozen=True)
class Directory:
    repository: str
    s3_endpoint: str = ""
    s3_region: str = ""
    ca_file: str = ""


@pytest.fixture
def restic(tmp_path: Path) -> Restic:
    return Restic(Directory(str(tmp_path)), {"encryption_key_file": "right"}, "r", tmp_path / "c")


def test_a_missing_repository_and_a_wrong_key_are_told_apart(restic: Restic) -> None:
    with pytest.raises(MissingRepository):
        restic.snapshots()
    restic.create()
    restic.run("backup", "--stdin", *tag_options(version="1,2 =x"), stdin=b"content")
    [snapshot] = restic.snapshots()
    assert (snapshot.value("version"), snapshot.value("other")) == ("1,2 =x", "")
    with pytest.raises(ResticError, match="passphrase"):
        replace(restic, secrets={"encryption_key_file": "wrong"}).snapshots()


def test_pruning_reports_when_nothing_is_left_to_remove(restic: Restic) -> None:
    restic.create()
    for content in (b"expired", b"kept"):
        restic.run("backup", "--stdin", stdin=content)
    restic.run("forget", restic.snapshots()[0].id)
    assert [restic.prune("--max-repack-size=1G") for _ in range(2)] == [True, False]


def test_an_exclusive_lock_is_removed_once_nothing_renews_it(
    restic: Restic, monkeypatch: pytest.MonkeyPatch
) -> None:
    restic.create()
    locks, elsewhere = Path(restic.location, "locks"), 'hostname other && exec "$@"'
    argv = ["unshare", "--uts", "sh", "-c", elsewhere, "sh", *restic.command("prune")]
    while not any(locks.glob("?" * 64)):
        with subprocess.Popen(argv, env=restic.environment) as prune:
            while not any(locks.glob("?" * 64)) and prune.poll() is None:
                time.sleep(0.002)
            prune.kill()
    with pytest.raises(LockedRepository):
        restic.run("backup", "--stdin", stdin=b"content")
    monkeypatch.setattr(module, "LOCK_AGE_MAX_S", 0)
    restic.run("backup", "--stdin", stdin=b"content")
    restic.remove([restic.snapshots()[0].id])
    assert restic.snapshots() == []


def test_a_full_repository_is_reported_as_full(restic: Restic) -> None:
    storage = Path(restic.location)
    storage.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", storage], check=True)
    try:
        restic.create()
        with pytest.raises(OSError, match="No space"):
            (storage / "ballast").write_bytes(bytes(1 << 20))
        with pytest.raises(ResticError, match="is full"):
            restic.run("backup", "--stdin", stdin=b"content")
    finally:
        subprocess.run(["umount", storage], check=True)
