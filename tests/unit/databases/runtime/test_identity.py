"""Tests the certificates of database members with OpenSSL."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.adapters import certificates
from hamgr.databases.runtime import identity
from hamgr.databases.runtime.identity import Identity

pytestmark = pytest.mark.quick


OLD, NEW = b"\x00" * 32, b"\xff" * 32


def member(directory: Path, *secrets: bytes) -> Identity:
    files = Identity(directory)
    files.renew(Mock(node="n1", addresses={"n1": ("10.0.0.11",)}), secrets)
    return files


def trusts(ca_file: Path, peer: Identity) -> bool:
    context, up, down = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.MemoryBIO(), ssl.MemoryBIO()
    context.load_cert_chain(peer.pem_file)
    client = ssl.create_default_context(cafile=ca_file).wrap_bio(down, up, False, "10.0.0.11")
    for side in (client, context.wrap_bio(up, down, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    with suppress(ssl.SSLCertVerificationError):
        client.do_handshake()
        return True
    return False


def test_members_one_rotation_step_apart_trust_each_other(tmp_path: Path) -> None:
    for secrets, following in pairwise([(OLD,), (OLD, NEW), (NEW, OLD), (NEW,)]):
        a, b = member(tmp_path / "a", *secrets), member(tmp_path / "b", *following)
        assert trusts(a.ca_file, b) and trusts(b.ca_file, a)
    assert not trusts(b.ca_file, member(tmp_path / "a", OLD))


def test_expired_certificate_is_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    peer = member(tmp_path / "peer", OLD)
    with monkeypatch.context() as patch:
        for module in (identity, certificates):
            patch.setattr(module, "datetime", Mock(now=lambda _: datetime(1990, 1, 1, tzinfo=UTC)))
        assert not trusts(peer.ca_file, member(tmp_path, OLD))
    assert trusts(peer.ca_file, member(tmp_path, OLD))


def test_files_are_private_and_replaced_only_if_needed(tmp_path: Path) -> None:
    file = member(tmp_path, OLD).pem_file
    assert file.read_text() == member(tmp_path, OLD).pem_file.read_text()
    file.write_text("")
    files = member(tmp_path, OLD)
    assert trusts(files.ca_file, files) and not file.stat().st_mode & 0o077


def test_each_new_certificate_has_a_new_version(tmp_path: Path) -> None:
    files, configure = Identity(tmp_path), Mock(node="n1", addresses={"n1": ()})
    loaded = files.renew(configure, [OLD])
    assert files.renew(configure, [OLD]) == loaded
    files.pem_file.unlink()
    assert files.renew(configure, [OLD]) != loaded
