"""Fixtures for buckets of a real S3 server on loopback."""

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.adapters.rclone import ObjectStore
from hamgr.options.backup import BackupSettings
from tests.support import s3


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with s3.s3_server(tmp_path_factory.mktemp("s3"), "localhost", "127.0.0.1") as ca_file:
        yield ca_file


@pytest.fixture
def store(authority: Path) -> ObjectStore:
    """A repository whose bucket does not exist yet."""
    settings = BackupSettings(
        repository=f"s3://b{secrets.token_hex(4)}/crm",
        s3_endpoint=f"localhost:{s3.PORT}",
        s3_key_file="/key",
        s3_secret_file="/secret",
        ca_file=str(authority),
    )
    return ObjectStore(settings, {"/key": s3.NODES_KEY, "/secret": s3.NODES_SECRET})


@pytest.fixture
def protected(store: ObjectStore) -> ObjectStore:
    s3.protect("127.0.0.1", (), store.settings.url.netloc)
    return store
