"""The history of the applied configuration, and the revision on which a file is based.

The first line of a node's file, its *header*, names the revision and has a hash of its text. The
header stays with a copy or an editor's buffer, so it reveals an outdated edit in any place.
"""

import base64
import re
import time
import zlib
from typing import NamedTuple

from hamgr.config.apps.stored import without_stored
from hamgr.config.load import FILE_BYTES_MAX
from hamgr.control import text_hash
from hamgr.model.records import ConfigRecord, Revision

HISTORY_MAX = 50
HISTORY_BYTES_MAX = 128 << 10
"""The limit of the packed texts. The previous revision is kept even if it exceeds the limit."""
_HEADER = re.compile(r"^# hamgr revision (\d{1,15}) \(([0-9a-f]{16})\).*\n?", re.MULTILINE)


class FileText(NamedTuple):
    """The content of a configuration file."""

    document: str
    """The text without the header."""
    revision: int = 0
    base_hash: str = ""
    """The hash of the text of `revision`; empty if there is no header."""


def split_header(text: str) -> FileText:
    """Separate the header from a file's text, even if lines were inserted above it."""
    match = _HEADER.search(text)
    return FileText(_HEADER.sub("", text), int(match[1]), match[2]) if match else FileText(text)


def with_header(record: ConfigRecord) -> str:
    """Return the text of a revision as a base for an edit."""
    document = split_header(record.document).document
    return (
        f"# hamgr revision {record.revision} ({text_hash(document)}): keep this line when you "
        f"edit the file\n{document}"
    )


def outdated_reason(text: str, applied: ConfigRecord) -> str:
    """Return why applying a file could undo other changes, or "" if it is based on `applied`.

    Texts are compared instead of numbers, so an edit remains valid after its rollback.
    """
    file = split_header(text)
    current = split_header(applied.document).document
    first = next((each.text_hash for each in applied.history if each.revision == 1), "")
    if applied.revision == 1 and not file.base_hash:
        return ""
    if file.document == current or (file.base_hash or first) == text_hash(current):
        return ""
    base = f"is based on revision {file.revision}" if file.base_hash else "names no revision"
    return (
        f"the file {base}, but {applied.applied_by or 'another user'} has applied revision "
        f"{applied.revision}, which the file could undo; repeat your change with `hamgr config "
        "edit`, or use --overwrite if the file comes from configuration management"
    )


def is_unmodified(text: str, applied: ConfigRecord) -> bool:
    """Return whether a file has no edit that replacing it with `applied` would discard."""
    file = split_header(text)
    if without_stored(file.document) == without_stored(split_header(applied.document).document):
        return True
    own = text_hash(file.document)
    # A node can miss the revision that its own edit became.
    return own == file.base_hash or any(
        each.text_hash == own and each.revision > file.revision and not each.failure
        for each in applied.history
    )


def pack(document: str) -> str:
    """Return a text in the compressed form that the record stores."""
    return base64.b64encode(zlib.compress(document.encode())).decode()


def unpack(packed: str) -> str:
    """Return the text of `pack`, or "", which is no valid configuration, if it is damaged."""
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(packed), FILE_BYTES_MAX + 1)
        return data.decode()
    except (ValueError, zlib.error):
        return ""


def revisions(record: ConfigRecord) -> tuple[Revision, ...]:
    """Return the record's own revision and the earlier ones, newest first."""
    document = split_header(record.document).document
    own = Revision(
        revision=record.revision,
        applied_by=record.applied_by,
        applied_at=record.applied_at,
        note=record.note,
        failure=record.failure,
        is_external=record.is_external,
        text_hash=text_hash(document),
        packed=pack(document),
    )
    return (own, *record.history)


def next_record(applied: ConfigRecord, document: str, digest: str, by: str) -> ConfigRecord:
    """Return the revision that follows `applied`, with `applied` in its history."""
    history = list(revisions(applied)[:HISTORY_MAX])
    while len(history) > 1 and sum(len(each.packed) for each in history) > HISTORY_BYTES_MAX:
        history.pop()
    return ConfigRecord(
        revision=applied.revision + 1,
        serial=applied.serial + 1,
        document=document,
        digest=digest,
        applied_by=by,
        applied_at=int(time.time()),
        history=tuple(history),
    )
