"""The typed form of a member's details.

Reports and `hamgr database status --json` carry the details as text.
A detail that this version does not know is only displayed.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict


class Details(Struct, frozen=True, kw_only=True):
    """The numeric details, and those on which operations depend. None or "" means absent."""

    transactions: int | None = None
    unarchived_bytes: int | None = None
    lag_s: int | None = None
    lag_transactions: int | None = None
    rollback_files: int | None = None
    copied_bytes: int | None = None
    copy_total_bytes: int | None = None
    """The expected size of the copy or rewind that is in progress."""
    operation: str = ""
    pending_restart: str = ""
    copy_progress: str = ""
    recoverable_until: str = ""
    backup_error: str = ""
    backup_needed: str = ""

    @classmethod
    def parse(cls, texts: Mapping[str, str]) -> "Details":
        """Return the known details among `texts`. A malformed number counts as absent."""
        values: dict[str, Any] = asdict(cls())
        for name, default in values.items():
            with suppress(KeyError, ValueError):
                values[name] = int(texts[name]) if default is None else texts[name]
        return cls(**values)

    def numbers(self) -> dict[str, int]:
        """Return the numeric details that are present, by name."""
        return {name: value for name, value in asdict(self).items() if isinstance(value, int)}


def copy_details(done: int, total: int) -> dict[str, str]:
    """Return the details of a member that has received `done` of `total` bytes of a copy."""
    return {"copied_bytes": str(done), "copy_total_bytes": str(total)}
