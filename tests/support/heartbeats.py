"""A heartbeat for tests that depend on few of its fields."""

from typing import Any

from msgspec.structs import replace

from hamgr.model.heartbeat import Heartbeat

_PLAIN = Heartbeat(
    cluster="",
    sender="n1",
    incarnation=1,
    generation=1,
    sequence=1,
    sent=1,
    is_reply=False,
    lease_state="online",
    expired=False,
    lease=1,
    revision=1,
    voters=1,
    lateness=0,
    echo=None,
)


def heartbeat(sender: str = "n1", sequence: int = 1, **changes: Any) -> Heartbeat:
    """Return a heartbeat of an online node, with the given fields replaced."""
    return replace(_PLAIN, sender=sender, sequence=sequence, **changes)
