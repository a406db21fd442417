"""Tests of TLS, SASL and ACLs against a real ZooKeeper server, including the reported errors."""

import asyncio
import logging
import shutil
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import NoAuthError, NotEmptyError
from kazoo.security import make_acl

from hamgr.adapters.zookeeper import Access, NotSent, connected, permission
from hamgr.model.events import ZooKeeperChanged
from hamgr.model.records import History, Leader, Request, Root
from tests.integration.zookeeper.acls import PROTECTED_ACL, set_cluster_acls
from tests.lab import secure_zookeeper
from tests.support import certificates
from tests.support.access import (
    NO_LOGIN,
    access,
    as_user,
    async_client,
    client,
    content,
    keys,
    read_acls,
    subtree,
)
from tests.support.certificates import expired
from tests.support.coordinator import (
    DONE,
    MEMBER,
    REFUSED,
    TIMEOUT_S,
    Node,
    create,
    nodes,
    set_leader,
    wait_for_sessions,
)
from tests.support.records import CLUSTER_ID, KEY
from tests.support.zookeeper import Server, ensemble

pytestmark = pytest.mark.nightly


ERROR_TIMEOUT_S = 10.0


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble(secure=True) as (started,):
        yield started


@pytest.fixture(scope="module")
def plain() -> Iterator[Server]:
    with ensemble() as (started,):
        yield started


@pytest.fixture
def cluster() -> str:
    return uuid.uuid4().hex


async def populate_cluster(server: Server, cluster: str, settings: Access) -> None:
    """Connect, write one record of each kind, and close the session."""
    async with nodes([server], cluster=cluster, access=settings) as (n1,):
        await write_records(n1)


async def write_records(node: Node) -> None:
    for write in (
        create("", Root(cluster_id=CLUSTER_ID)),
        create("leader", Leader(term=1)),
        create("members/n1", MEMBER),
        create("requests/r", Request(id="r", kind="resume")),
        create("history/1", History(revision=1, by="n1", lines=("x",))),
    ):
        assert (await node.write(write)).outcome is DONE
    await wait_for_sessions(node, ["n1"])


@asynccontextmanager
async def unconnected_node(
    server: Server, cluster: str, settings: Access, **options: Any
) -> AsyncIterator[Node]:
    """Yield a started node without waiting for it to connect, because the server may reject it."""
    node = Node(cluster, [server.host], **{"session_timeout_s": 2.0, **options, "access": settings})
    await node.zk.start()
    try:
        yield node
    finally:
        await node.zk.close(2)


async def wait_for_access_error(node: Node) -> str:
    async with asyncio.timeout(ERROR_TIMEOUT_S):
        while not node.zk.access_error:  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(0.01)
    return node.zk.access_error


@pytest.mark.affected
def test_created_znodes_are_writable_only_by_cluster_user(server: Server, cluster: str) -> None:
    async def run() -> None:
        async with nodes([server], cluster=cluster, access=access(server)) as (n1,):
            await write_records(n1)
            async with connected([server.host], cluster, [KEY], access=access(server)) as tree:
                await tree.create("requests/q", Request(id="q", kind="resume"))
            async with async_client(server, **as_user(server)) as owner:
                acls = await asyncio.to_thread(read_acls, owner, "/hamgr")
        assert {path.removeprefix(f"/hamgr/{cluster}") for path in acls} >= {
            "/hamgr",
            "",
            "/leader",
            "/members",
            "/members/n1",
            "/sessions",
            "/sessions/n1",
            "/requests",
            "/requests/r",
            "/requests/q",
            "/history",
            "/history/1",
            "/attributes",
        }
        assert {path: acl for path, acl in acls.items() if set(acl) != PROTECTED_ACL} == {}

    asyncio.run(run())


@pytest.mark.affected
def test_unauthenticated_client_can_neither_read_nor_write(server: Server, cluster: str) -> None:
    asyncio.run(populate_cluster(server, cluster, access(server)))
    with client(server) as anonymous, client(server, **as_user(server)) as owner:
        before = content(owner, f"/hamgr/{cluster}")
        assert before[f"/hamgr/{cluster}/leader"][0] != b""
        opened = [make_acl("world", "anyone", all=True)]
        for path in subtree(owner, "/hamgr"):
            for attempt in (
                anonymous.get,
                anonymous.get_children,
                lambda path: anonymous.set(path, b"{}"),
                anonymous.delete,
                lambda path: anonymous.create(f"{path}/extra"),
                lambda path: anonymous.set_acls(path, opened),
            ):
                # The ACL of "/" is open, so only its children protect /hamgr from deletion.
                outside = (path, attempt) == ("/hamgr", anonymous.delete)
                with pytest.raises(NotEmptyError if outside else NoAuthError):
                    attempt(path)
        assert content(owner, f"/hamgr/{cluster}") == before


REJECTED_SETTINGS = [
    ({"password_file": "wrong.password"}, "user hamgr"),
    # The password must be wrong too. For an unknown user name, ZooKeeper 3.8 checks the password
    # of the user that logged in last.
    ({"user": "other", "password_file": "wrong.password"}, "user other"),
    ({"ca_file": "other.pem"}, "unable to get local issuer"),
    ({"cert_file": None, "key_file": None}, "bad certificate"),
    ({"cert_file": "foreign.pem", "key_file": "foreign.key"}, "certificate unknown"),
    ({"cert_file": "late.pem", "key_file": "late.key"}, "certificate unknown"),
    ({"ca_file": None, **NO_LOGIN}, "ca_file"),
]
"""Pairs of changed settings and a detail that the error message must contain."""


@pytest.fixture(scope="module")
def files(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with certificates and a password that the server rejects."""
    folder = tmp_path_factory.mktemp("files")
    certificates.make_ca(folder, "other")
    certificates.sign(folder, "foreign", by="other")
    assert server.secrets is not None
    for name in (f"{certificates.CA}.pem", f"{certificates.CA}.key"):
        shutil.copy(server.secrets / name, folder)
    expired(folder, "late")
    password = folder / "wrong.password"
    password.write_text("guess\n")
    password.chmod(0o600)
    return folder


@pytest.mark.parametrize("changes, detail", REJECTED_SETTINGS, ids=lambda value: str(value)[:40])
def test_rejected_connection_reports_server_and_cause_once(
    server: Server,
    cluster: str,
    files: Path,
    changes: dict[str, Any],
    detail: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    settings = access(
        server,
        **{
            key: str(files / value) if isinstance(value, str) and "file" in key else value
            for key, value in changes.items()
        },
    )

    async def run() -> None:
        async with unconnected_node(server, cluster, settings) as node:
            error = await wait_for_access_error(node)
            assert error.startswith(server.host)
            assert detail in error
            assert (await node.write(create("", Root(cluster_id=CLUSTER_ID)))).outcome is REFUSED
            await asyncio.sleep(0.7)  # Allow several connection attempts.
            assert not [event for event in node.events if isinstance(event, ZooKeeperChanged)]
        with pytest.raises(NotSent) as raised:
            async with connected([server.host], cluster, [KEY], access=settings, within_s=0.7):
                raise AssertionError("the server accepted the connection")
        assert detail in str(raised.value)

    with caplog.at_level(logging.INFO):
        asyncio.run(run())
    logged = [
        record
        for record in caplog.records
        if record.name.startswith("hamgr.") and detail in record.getMessage()
    ]
    assert len(logged) == 1, "the error must not be logged at each attempt"
    with client(server) as anonymous:
        assert not anonymous.exists(f"/hamgr/{cluster}")


@pytest.mark.parametrize(
    "name, text, prefix",
    [
        ("password_file", None, "{file}: "),
        ("password_file", "two\nlines\n", "{file}: "),
        ("password_file", "guess\n", "{host} "),
        ("key_file", None, "{file}: "),
        ("ca_file", "nothing", "{file}: "),
    ],
)
def test_invalid_secret_file_is_reported_and_reread_after_repair(
    server: Server, cluster: str, tmp_path: Path, name: str, text: str | None, prefix: str
) -> None:
    file = tmp_path / "file"
    if text is not None:
        file.write_text(text)
        file.chmod(0o600)
    settings = access(server, **{name: str(file)})

    async def run() -> None:
        # The long session timeout ensures that the same client rereads the file.
        async with unconnected_node(server, cluster, settings, session_timeout_s=60.0) as node:
            assert (await wait_for_access_error(node)).startswith(
                prefix.format(file=file, host=server.host)
            )
            shutil.copy(getattr(keys(server), name), file)
            await node.change(up=True)
            assert node.zk.access_error == ""
            assert (await node.write(create("", Root(cluster_id=CLUSTER_ID)))).outcome is DONE

    asyncio.run(run())


def test_tls_or_sasl_against_plain_server_is_reported(
    plain: Server, server: Server, cluster: str
) -> None:
    async def run() -> None:
        for changes, detail in (
            (NO_LOGIN, "secureClientPort"),
            ({"ca_file": None, "cert_file": None, "key_file": None}, "JAAS"),
        ):
            node = Node(cluster, [plain.host], access=access(server, **changes))
            await node.zk.start()
            try:
                error = await wait_for_access_error(node)
                assert error.startswith(plain.host)
                assert detail in error
            finally:
                await node.zk.close(2)

    asyncio.run(run())


def test_server_that_requires_sasl_is_reported(cluster: str) -> None:
    with ensemble(
        secure=True, lines=["enforce.auth.enabled=true", "enforce.auth.schemes=sasl"]
    ) as (strict,):

        async def run() -> None:
            async with unconnected_node(strict, cluster, access(strict, **NO_LOGIN)) as node:
                error = await wait_for_access_error(node)
                assert error.startswith(strict.host)
                assert "SASL" in error and "password_file" in error
                await asyncio.sleep(0.7)  # Allow several connection attempts.
                assert node.events == []
            await populate_cluster(strict, cluster, access(strict))

        asyncio.run(run())


@pytest.mark.affected
def test_node_without_login_is_reported_until_the_acls_admit_it(
    server: Server, cluster: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(permission, "ASK_AGAIN_S", 0.5)
    asyncio.run(populate_cluster(server, cluster, access(server)))

    async def run() -> None:
        async with nodes([server], "n2", cluster=cluster, access=access(server, **NO_LOGIN)) as (
            n2,
        ):
            down = await n2.change(up=False)
            assert "password_file" in n2.zk.access_error
            assert (await n2.write(set_leader(2, 0))).outcome is REFUSED
            async with nodes([server], "n1", cluster=cluster, access=access(server)) as (n1,):
                assert (await n1.write(set_leader(3, 0))).outcome is DONE
            await asyncio.sleep(1.2)  # Allow two more permission probes.
            assert not [
                event for event in n2.events[down + 1 :] if isinstance(event, ZooKeeperChanged)
            ]
            async with async_client(server, **as_user(server)) as zk:
                await asyncio.to_thread(
                    set_cluster_acls, zk, cluster, [make_acl("world", "anyone", all=True)]
                )
            await n2.change(up=True, since=down)
            assert n2.zk.access_error == ""
            assert (await n2.read("leader", version=1)).record == Leader(term=3)
            assert (await n2.write(set_leader(4, 1))).outcome is DONE

    with caplog.at_level(logging.INFO):
        asyncio.run(run())
    logged = [record for record in caplog.records if record.name == permission.log.name]
    assert [record.levelno for record in logged].count(logging.ERROR) == 1


def test_write_denied_on_single_record_is_reported(server: Server, cluster: str) -> None:
    async def run() -> None:
        async with nodes([server], cluster=cluster, access=access(server, set_acls=False)) as (n1,):
            await write_records(n1)
            async with async_client(server) as zk:
                await asyncio.to_thread(
                    zk.set_acls,
                    f"/hamgr/{cluster}/leader",
                    [make_acl("sasl", "other", all=True), make_acl("world", "anyone", read=True)],
                )
            assert (await n1.write(set_leader(2, 0))).outcome is REFUSED
            await n1.change(up=False)
            assert f"user {secure_zookeeper.USER}" in n1.zk.access_error
            allowed = create("history/2", History(revision=2, by="n1", lines=("x",)))
            assert (await n1.write(allowed)).outcome is REFUSED, "ZooKeeper counts as unavailable"

    asyncio.run(run())


def test_set_acls_protects_existing_znodes_without_changing_data(cluster: str) -> None:
    async def run(server: Server) -> None:
        async with (
            nodes([server], "n1", cluster=cluster, access=access(server, **NO_LOGIN)) as (n1,),
            async_client(server, **as_user(server)) as zk,
        ):
            await write_records(n1)
            before = await asyncio.to_thread(content, zk, f"/hamgr/{cluster}")
            async with nodes([server], "n2", cluster=cluster, access=access(server)) as (n2,):
                await wait_until_protected(zk, "/hamgr")
                after = await asyncio.to_thread(content, zk, f"/hamgr/{cluster}")
                assert {path: after[path] for path in before} == before
                assert (await n2.write(set_leader(2, 0))).outcome is DONE
                assert (await n1.write(set_leader(3, 1))).outcome is REFUSED

    with ensemble(secure=True) as (fresh,):
        asyncio.run(run(fresh))


def test_set_acls_reports_foreign_znode_and_protects_the_rest(
    server: Server, cluster: str, caplog: pytest.LogCaptureFixture
) -> None:
    foreign = f"/hamgr/{cluster}/foreign"
    foreign_acl = [make_acl("sasl", "other", all=True), make_acl("world", "anyone", read=True)]

    async def run() -> None:
        async with async_client(server, **as_user(server)) as zk:
            await populate_cluster(server, cluster, access(server, set_acls=False))
            await asyncio.to_thread(zk.create, foreign, acl=foreign_acl)
            async with nodes([server], cluster=cluster, access=access(server)):
                async with asyncio.timeout(TIMEOUT_S):
                    while foreign not in caplog.text:  # noqa: ASYNC110 - no event exists
                        await asyncio.sleep(0.05)
                after = await asyncio.to_thread(read_acls, zk, f"/hamgr/{cluster}")
        assert [path for path, acl in after.items() if set(acl) != PROTECTED_ACL] == [foreign]

    asyncio.run(run())
    (logged,) = [record for record in caplog.records if foreign in record.message]
    assert logged.levelno == logging.ERROR
    assert f"user {secure_zookeeper.USER}" in logged.message


def test_cluster_root_must_be_created_by_owner_of_base_znode(
    cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(permission, "ASK_AGAIN_S", 0.5)
    foreign_acl = [make_acl("x509", "CN=other", all=True), make_acl("world", "anyone", read=True)]

    async def run(server: Server, other: Any) -> None:
        await asyncio.to_thread(other.create, "/hamgr", acl=foreign_acl)
        async with nodes([server], cluster=cluster, access=access(server)) as (n1,):
            down = await n1.change(up=False)
            assert f"/hamgr/{cluster}" in n1.zk.access_error
            assert f"user {secure_zookeeper.USER}" in n1.zk.access_error
            await asyncio.to_thread(other.create, f"/hamgr/{cluster}", acl=[*PROTECTED_ACL])
            await n1.change(up=True, since=down)
            await write_records(n1)
            async with async_client(server, **as_user(server)) as owner:
                await wait_until_protected(owner, f"/hamgr/{cluster}")
            assert (await asyncio.to_thread(other.get_acls, "/hamgr"))[0] == foreign_acl
            logged = [record for record in caplog.records if record.name == permission.log.name]
            errors = [record for record in logged if record.levelno == logging.ERROR]
            assert len(errors) == 1, "the foreign ACL of /hamgr must not cause a second error"

    async def with_other(server: Server) -> None:
        assert server.secrets is not None
        for name in (f"{certificates.CA}.pem", f"{certificates.CA}.key"):
            shutil.copy(server.secrets / name, tmp_path)
        certificates.sign(tmp_path, "other")
        async with async_client(
            server, certfile=f"{tmp_path}/other.pem", keyfile=f"{tmp_path}/other.key"
        ) as other:
            await run(server, other)

    with ensemble(secure=True) as (server,):
        asyncio.run(with_other(server))


def test_chroot_is_created_and_separates_clusters_of_the_same_name(
    server: Server, cluster: str
) -> None:
    for team in ("a", "b"):
        asyncio.run(populate_cluster(server, "crm", access(server, chroot=f"/{cluster}/{team}")))
    with client(server, **as_user(server)) as owner:
        acls = read_acls(owner, f"/{cluster}")
        assert not owner.exists("/hamgr/crm")
    assert {f"/{cluster}/{team}/hamgr/crm/leader" for team in ("a", "b")} <= acls.keys()
    shared = [path for path, acl in acls.items() if set(acl) != PROTECTED_ACL]
    assert shared == [f"/{cluster}"], "other applications can still use the chroot's parent"


def test_chroot_that_cannot_be_created_is_reported(server: Server, cluster: str) -> None:
    with client(server) as other:
        other.create(f"/{cluster}", acl=[make_acl("sasl", "other", all=True)])

    async def run() -> None:
        settings = access(server, chroot=f"/{cluster}/crm")
        async with unconnected_node(server, "crm", settings) as node:
            assert f"/{cluster}/crm/" in await wait_for_access_error(node)

    asyncio.run(run())


async def wait_until_protected(zk: Any, path: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while any(  # noqa: ASYNC110 - no event exists
            set(acl) != PROTECTED_ACL
            for acl in (await asyncio.to_thread(read_acls, zk, path)).values()
        ):
            await asyncio.sleep(0.05)
