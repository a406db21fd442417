"""The history of the configuration, the base of a file, and the update of a node's file."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.config import revisions
from hamgr.config.node_file import update_file
from hamgr.config.revisions import next_record, outdated_reason, unpack, with_header
from hamgr.model import codec
from hamgr.model.records import CONFIG, ConfigRecord

pytestmark = pytest.mark.quick


FIRST = ConfigRecord(revision=1, document="a\n")
SECOND = next_record(FIRST, "b\n", "", "root")
THIRD = next_record(SECOND, "c\n", "", "root")
RESTORED = next_record(replace(THIRD, failure="it broke"), "b\n", "", "hamgr")
EDIT = with_header(SECOND).replace("\nb\n", "\nc\n")


@pytest.mark.parametrize(
    ("text", "applied", "is_accepted"),
    [
        ("x\n", FIRST, True),
        ("x\n", SECOND, False),
        ("x\n", ConfigRecord(revision=9, document="without a serial"), False),
        (EDIT, SECOND, True),
        (f"# above\n{EDIT}", SECOND, True),
        (EDIT, THIRD, True),
        (f"{EDIT}more\n", THIRD, False),
        (with_header(SECOND), THIRD, False),
        (f"{EDIT}corrected\n", RESTORED, True),
    ],
)
def test_only_an_edit_of_the_applied_text_is_accepted(text, applied, is_accepted) -> None:
    assert (not outdated_reason(text, applied)) == is_accepted


@pytest.mark.parametrize(
    ("text", "applied", "is_replaced"),
    [
        ("a\n", THIRD, True),
        ("x\n", THIRD, False),
        (with_header(SECOND), replace(THIRD, history=()), True),
        (EDIT, THIRD, True),
        (EDIT, RESTORED, False),
        (with_header(THIRD).replace("\nc\n", "\nb\n"), THIRD, False),
    ],
)
def test_file_is_replaced_unless_it_has_an_edit(tmp_path: Path, text, applied, is_replaced) -> None:
    file = tmp_path / "hamgr.toml"
    file.write_text(text)
    file.chmod(0o640)
    assert (not update_file(file, applied)) == is_replaced
    assert file.read_text() == (with_header(applied) if is_replaced else text)
    assert file.stat().st_mode & 0o777 == 0o640


def test_link_is_neither_followed_nor_replaced(tmp_path: Path) -> None:
    link, target = tmp_path / "link", tmp_path / "target"
    target.write_text("a\n")
    link.symlink_to(target)
    assert update_file(link, SECOND)
    assert link.is_symlink() and target.read_text() == "a\n"


def test_history_is_bounded_but_keeps_the_previous_revision() -> None:
    record, large = FIRST, os.urandom(150_000).hex()
    for number in range(60):
        record = next_record(record, str(number), "", "root")
    assert len(record.history) == revisions.HISTORY_MAX
    assert codec.decode(CONFIG, codec.encode(record)) == record
    record = next_record(next_record(record, large, "", "root"), "small", "", "root")
    assert [unpack(each.packed) for each in record.history] == [large]
