"""Authentication and bounds of ZooKeeper records (protocol rule 29)."""

import json
from typing import Any

import pytest

from hamgr.adapters.zookeeper import RecordCodec, RecordRejectedError, UnwritableRecordError
from hamgr.adapters.zookeeper.records import PLACEHOLDER, ZNODE_BYTES_MAX, Znode
from hamgr.model.codec import COUNTER_LIMIT, fingerprint
from hamgr.model.records import Root
from hamgr.model.types import Rejection
from tests.support.records import CLUSTER_ID, CREATED, KEY, VERSION, codec, signed

pytestmark = pytest.mark.quick


OTHER_KEY = b"o" * 32
BODIES = {
    "": b'{"cluster_id":"c1"}',
    "leader": b'{"term":1}',
    "plan": b'{"revision":1,"by":"n1","voters":{"number":1,"names":["n1"]},"times":{}}',
    "config": b'{"revision":1,"document":""}',
    "members/n1": b'{"incarnation":1,"generation":1,"state":"online","by":"n1"}',
    "requests/a": b'{"id":"a","kind":"fence","node":"n1"}',
    "history/1": b'{"revision":1,"by":"n1","lines":[]}',
    "sessions/n1": b'{"node":"n1","version":"1"}',
    "attributes/n1": b'{"forever":{"a":"b"}}',
    "fence-tests/n1": b'{"at":"2026-01-01T00:00:00+00:00","by":"n2"}',
}


def rejection(
    path: str,
    data: bytes,
    version: int = VERSION,
    created: int = CREATED,
    reader: RecordCodec | None = None,
) -> Rejection | None:
    try:
        (reader or codec()).verify(path, Znode(data, version, created))
    except RecordRejectedError as error:
        return error.kind
    return None


@pytest.mark.parametrize("path", BODIES)
def test_record_is_valid_only_in_the_znode_for_which_it_was_signed(path: str) -> None:
    data = codec().sign(path, BODIES[path], VERSION, CREATED)
    found = codec().verify(path, Znode(data, VERSION, CREATED))
    assert found is not None and found.body == BODIES[path]
    assert rejection(path, BODIES[path]) is Rejection.INVALID
    assert rejection(path + "2", data) is Rejection.INVALID
    assert rejection(path, data, version=VERSION + 1) is Rejection.INVALID
    assert rejection(path, data, created=CREATED + 1) is Rejection.INVALID
    assert rejection(path, data, reader=codec("another name")) is Rejection.INVALID
    assert rejection(path, data, reader=codec("crm", OTHER_KEY)) is Rejection.KEY
    assert rejection(path, data, reader=codec("crm", OTHER_KEY, KEY)) is None


@pytest.mark.parametrize(
    "change",
    [
        {"version": VERSION + 1},
        {"created": 0},
        {"cluster": "c0"},
        {"key": fingerprint(OTHER_KEY)},
        {"mac": "\u00fc"},
        {"record": {"term": 2}},
        {"more": 1},
    ],
    ids=str,
)
def test_no_field_can_be_changed(change: dict[str, Any]) -> None:
    reader = codec("crm", KEY, OTHER_KEY)
    reader.adopt(Root(cluster_id=CLUSTER_ID, follows=("c0",)))
    fields = json.loads(signed("leader", BODIES["leader"]))

    def result(fields: dict[str, Any]) -> Rejection | None:
        data = json.dumps(fields, separators=(",", ":")).encode()
        return rejection("leader", data, version=fields["version"], reader=reader)

    assert result(fields) is None
    assert result(fields | change) is Rejection.INVALID


def test_record_of_another_cluster_id_is_valid_only_after_a_rebuild_of_it() -> None:
    data, reader = signed("config", BODIES["config"]), RecordCodec("crm", [KEY])
    assert rejection("config", data, reader=reader) is Rejection.CLUSTER
    reader.adopt(Root(cluster_id="c2"))
    assert rejection("config", data, reader=reader) is Rejection.CLUSTER
    reader.adopt(Root(cluster_id="c2", follows=(CLUSTER_ID,)))
    assert rejection("config", data, reader=reader) is None


def test_node_does_not_adopt_the_root_of_another_cluster() -> None:
    reader = codec()
    assert not reader.adopt(Root(cluster_id="c2")) and reader.cluster_ids == (CLUSTER_ID,)


@pytest.mark.parametrize("path", ["config", "requests/a", "sessions/n1"])
def test_record_that_is_unsafe_to_replay_needs_the_czxid(path: str) -> None:
    assert rejection(path, signed(path, BODIES[path], 0, 0), 0) is Rejection.INVALID
    placeholder = codec().sign(path, PLACEHOLDER, 0, 0)
    assert codec().verify(path, Znode(placeholder, 0, CREATED)) is None


def test_root_is_missing_only_if_it_was_never_written() -> None:
    assert codec().verify("", Znode(b"", 0, CREATED)) is None
    assert rejection("", b"", version=2) is Rejection.INVALID


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("leader", b'{"term":%d}' % COUNTER_LIMIT),
        ("leader", b'{"term":-1}'),
        ("leader", b'{"term":1,"x":"%s"}' % (b"x" * ZNODE_BYTES_MAX)),
        ("leader", PLACEHOLDER),
        ("attributes/n1", b'{"x":%s}' % (b"[" * 40 + b"]" * 40)),
        ("fence-tests/n1", b'{"at":1}'),
        ("elsewhere/n1", b"{}"),
    ],
    ids=["large", "negative", "long", "null", "deep", "type", "path"],
)
def test_record_that_cannot_be_read_is_not_written(path: str, body: bytes) -> None:
    assert rejection(path, signed(path, body)) is Rejection.INVALID
    with pytest.raises(UnwritableRecordError):
        codec().sign(path, body, VERSION, CREATED)


def test_only_an_authentic_record_can_claim_a_newer_format() -> None:
    body = b'{"format":99}'
    assert rejection("plan", signed("plan", body)) is Rejection.FORMAT
    assert rejection("plan", body) is Rejection.INVALID
