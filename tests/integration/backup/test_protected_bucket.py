"""Versioning, object lock and the second repository, with a real S3 server, restic and rclone."""

import os
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from hamgr.adapters.rclone import ObjectStore
from hamgr.adapters.restic import Restic, ResticError
from hamgr.adapters.s3 import request
from hamgr.app.node.history_protection import examine
from hamgr.app.node.second_repository import SecondRepository
from hamgr.model.database.backups import HistoryProtection
from hamgr.model.errors import HamgrError
from tests.integration.app.backups import moment
from tests.integration.backup import buckets
from tests.support import s3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
authority, store, protected = buckets.authority, buckets.store, buckets.protected
administer = partial(s3.request, "127.0.0.1", ())


def restic(store: ObjectStore) -> Restic:
    keys = {"s3_key_file": store.access_key, "s3_secret_file": store.secret_key}
    return Restic(store.settings, keys | {"encryption_key_file": "right"}, "application")


def save(store: ObjectStore, text: str) -> None:
    restic(store).run("backup", "--stdin", stdin=text.encode())


def latest(store: ObjectStore) -> str:
    return restic(store).run("dump", "--no-lock", "latest", "/stdin")


@pytest.mark.affected("Backups")
def test_only_the_complete_policy_counts_as_protection(store: ObjectStore) -> None:
    bucket = store.settings.url.netloc
    policy = s3.shipped_policy(bucket)
    needed = (b"DeleteObjectVersion", b"PutBucketPolicy", b"PutLifecycleConfiguration")
    for setting, document in (
        ("", b""),
        ("?versioning=", s3.VERSIONING),
        ("?object-lock=", s3.OBJECT_LOCK),
        *(("?policy=", policy.replace(b'"s3:%s",' % action, b"")) for action in needed),
    ):
        administer(bucket + setting, document)
        verdict = examine(store)
        assert verdict.state is HistoryProtection.DELETABLE, (verdict, document)
    administer(f"{bucket}?policy=", policy)
    verdict = examine(store)
    assert verdict.state is HistoryProtection.PROTECTED, verdict
    wrong = replace(store, texts={**store.texts, "/secret": "wrong"})
    assert examine(wrong).state is HistoryProtection.UNVERIFIED


@pytest.mark.affected("Backups")
def test_early_expiry_ends_the_protection(protected: ObjectStore) -> None:
    versions = "<{0}><NoncurrentDays>%d</NoncurrentDays></{0}>".format(
        "NoncurrentVersionExpiration"
    )
    for prefix, action, state in (
        ("", versions % 30, HistoryProtection.PROTECTED),
        ("other/", versions % 1, HistoryProtection.PROTECTED),
        ("", versions % 1, HistoryProtection.DELETABLE),
        ("crm/database", "<Expiration><Days>90</Days></Expiration>", HistoryProtection.DELETABLE),
    ):
        administer(
            f"{protected.settings.url.netloc}?lifecycle=",
            "<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status><Filter>"
            f"<Prefix>{prefix}</Prefix></Filter>{action}</Rule></LifecycleConfiguration>".encode(),
        )
        assert examine(protected).state is state, action


@pytest.mark.affected("Backups")
def test_earlier_state_survives_the_keys(protected: ObjectStore, tmp_path: Path) -> None:
    restic(protected).create()
    save(protected, "before")
    before = protected.sizes()
    assert before
    earlier = replace(protected, as_of=moment())
    save(protected, "planted")
    for number, name in enumerate(protected.sizes()):
        version = request(protected, "HEAD", f"crm/{name}").version
        assert request(protected, "DELETE", f"crm/{name}", query={"versionId": version}).is_denied
        assert request(protected, "PUT", f"crm/{name}", body=b"ransom").ok
        assert number % 2 or request(protected, "DELETE", f"crm/{name}").ok
    with pytest.raises(ResticError):
        latest(protected)
    assert earlier.sizes() == before
    earlier.copy_to(ObjectStore.directory(tmp_path))
    assert latest(ObjectStore.directory(tmp_path)) == "before"
    with pytest.raises(HamgrError):
        earlier.delete(before)


def test_earlier_state_is_found_behind_a_page_of_versions(protected: ObjectStore) -> None:
    for name in "abc":
        request(protected, "PUT", f"crm/{name}", body=b"x")
    earlier = replace(protected, as_of=moment())
    for number in range(1100):
        request(protected, "PUT", f"crm/a{number // 20 or ''}", body=b"ransom")
    request(protected, "DELETE", "crm/b")
    assert earlier.sizes() == dict.fromkeys("abc", 1)


def test_second_repository_outlives_the_first(protected: ObjectStore, tmp_path: Path) -> None:
    first = ObjectStore.directory(tmp_path)
    copy = SecondRepository(first, protected)
    restic(first).create()
    save(first, "expired")
    copy.update()
    expired = protected.sizes().keys()
    save(first, "kept")
    restic(first).remove([restic(first).snapshots()[0].id])
    copy.update()
    assert protected.sizes().keys() > expired
    copy.prove()
    assert protected.sizes() == first.sizes()
    for pack in tmp_path.glob("application/data/*/*"):
        pack.write_bytes(os.urandom(pack.stat().st_size))
    with pytest.raises(HamgrError, match="differ"):
        copy.prove()
    shutil.rmtree(tmp_path / "application")
    restic(first).create()
    with pytest.raises(HamgrError):
        copy.prove()
    assert latest(protected) == "kept"
