"""Reason codes: rendering, the wire format, and consistency of the catalogue with its users."""

import ast
from pathlib import Path

import msgspec
import pytest

import hamgr
from hamgr.model.heartbeat import REASON_MAX
from hamgr.model.reasons import LOG_CODES, Code, Reason, Severity, join, text, truncate

pytestmark = pytest.mark.quick


def _source_nodes() -> list[tuple[Path, ast.AST]]:
    paths = Path(hamgr.__file__).parent.rglob("*.py")
    sources = {path: source for path in paths if "Code." in (source := path.read_text())}
    return [
        (path, node) for path, source in sources.items() for node in ast.walk(ast.parse(source))
    ]


def _code(node: ast.AST) -> Code | None:
    if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "Code":
        return Code.__members__.get(node.attr)
    return None


def test_nested_causes_are_rendered() -> None:
    reason = Code.STOPPING(epoch=7, cause=Code.HOLDER_RELEASED(node="n1"))
    assert str(reason) == "stopping (epoch 7): n1 released the group"
    assert reason.cause == Code.HOLDER_RELEASED(node="n1")
    assert reason.facts == {"epoch": 7, "cause": "n1 released the group"}


def test_empty_optional_fields_leave_no_punctuation() -> None:
    assert str(Code.FAILED(service="db", detail="")) == "service db failed"
    assert str(Code.STOP_FAILED(resource="db")).startswith("failed to stop db; ")
    assert text(None) == ""


def test_reasons_are_compared_and_hashed_by_value() -> None:
    reasons = {Code.UNFENCED(node=node, cause=Code.NO_DEVICE()) for node in ("n1", "n1", "n2")}
    assert len(reasons) == 2


def test_join_separates_messages_with_semicolons() -> None:
    assert str(join([Code.NODE_FENCED(node="n1"), "more"])) == "n1 was fenced; more"


@pytest.mark.parametrize(
    ("name", "rendered"),
    [
        ("FROM_THE_FUTURE", "FROM_THE_FUTURE: db, 3, in standby"),
        ("FAILED", "FAILED: db, 3, in standby"),
    ],
)
def test_reason_from_another_version_is_decoded_and_rendered(name: str, rendered: str) -> None:
    data = msgspec.msgpack.encode([name, ["db", 3, ["NODE_STANDBY", []]]])
    assert str(msgspec.msgpack.decode(data, type=Reason)) == rendered


@pytest.mark.parametrize("detail", ["x" * 500, "\N{SNOWMAN}" * 500])
def test_truncate_shortens_the_detail_and_keeps_codes_and_names(detail: str) -> None:
    device = Code.DEVICE(device="ipmi", detail=detail)
    short = truncate(Code.WAITS(cause=Code.UNFENCED(node="n1", cause=device)), REASON_MAX)
    assert len(msgspec.msgpack.encode(short)) <= REASON_MAX
    assert str(short).startswith(
        f"waiting to start: n1 has not been fenced: ipmi failed: {detail[:9]}"
    )


@pytest.mark.parametrize("node", ["postgres-node-012", "n" * 32])
def test_truncate_never_cuts_a_node_name(node: str) -> None:
    """Status advises `hamgr fence --confirm NODE`, and a prefix could name a running node."""
    device = Code.DEVICE(device="management-controller", detail="x" * 500)
    short = truncate(Code.WAITS(cause=Code.UNFENCED(node=node, cause=device)), REASON_MAX)
    assert short.cause is not None and short.cause.fields["node"] == node


def test_values_of_other_types_can_be_decoded_by_peers() -> None:
    reason = Code.FAILED(service=True, detail=1.5)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(reason), type=Reason) == reason


def test_reason_with_other_fields_than_this_version_has_no_fields() -> None:
    assert Reason("UNFENCED", ("", "detail", "n1")).fields == {}


def test_fields_of_existing_codes_do_not_change() -> None:
    """Peers decode fields by position. Add a line to the file for each new code."""
    lines = Path(__file__).with_name("reason_fields.txt").read_text().splitlines()
    assert sorted(" ".join((code.name, *code.fields)) for code in Code) == lines


@pytest.mark.parametrize(
    "code",
    [Code.FENCING, Code.FENCED, Code.FENCE_FAILED, Code.BLOCKED, Code.UNEXPECTED_INSTANCE],
)
def test_events_that_need_attention_are_at_least_warnings(code: Code) -> None:
    assert code.severity >= Severity.WARNING


def test_no_code_is_an_alias_of_another() -> None:
    assert len(Code) == len(Code.__members__)


def test_every_code_is_used_and_callers_pass_its_fields() -> None:
    used = set()
    for path, node in _source_nodes():
        used.add(_code(node))
        if isinstance(node, ast.Call) and (code := _code(node.func)) is not None:
            given = {keyword.arg for keyword in node.keywords}
            required = set(code.fields) - {"cause", "detail"}
            assert required <= given <= set(code.fields), f"{path}:{node.lineno}"
    assert set(Code) - used == set()


def test_manual_lists_every_log_message() -> None:
    page = (Path(hamgr.__file__).parents[1] / "docs/reference/log-messages.md").read_text()
    for code in LOG_CODES:
        assert f"| `{code.name}` | {code.severity.name.lower()} | `` {code.template}" in page
