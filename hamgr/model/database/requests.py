"""What a command can ask of a replicated database through the local agent."""

from contextlib import suppress
from enum import StrEnum

from msgspec import DecodeError, Struct, json

from hamgr.model.database.backups import Task
from hamgr.model.errors import HamgrError
from hamgr.model.types import GroupName, ServiceName


class MemberOperation(StrEnum):
    """What an operator can ask of a member."""

    ACCEPT_LOSS = "accept-loss"
    REINITIALIZE = "reinit"
    RESTART = "restart"


class PausePoolers(Struct, frozen=True):
    """Pause the poolers until the database is up under a new epoch. This needs no node."""

    is_over: bool = False
    """End the pause instead."""


DatabaseRequest = MemberOperation | PausePoolers | Task


class RequestRefusedError(HamgrError):
    """A request was not begun. The message gives the reason."""


class NotADatabaseError(RequestRefusedError):
    """The driver of a service does not support a request."""

    def __init__(self, service: tuple[GroupName, ServiceName]) -> None:
        super().__init__(f"the driver of {'/'.join(service)} does not manage a replicated database")


def decode_request(text: str) -> DatabaseRequest:
    """Return the request in `DatabaseCommand.operation`. Raises RequestRefusedError.

    The field has no tag, because a command and the running agent can be of different versions.
    """
    if text in ("pause-poolers", "resume-poolers"):
        return PausePoolers(is_over=text == "resume-poolers")
    with suppress(ValueError):
        return MemberOperation(text)
    try:
        return json.decode(text, type=Task)
    except DecodeError as error:
        raise RequestRefusedError(
            f"the agent does not know the operation {text} ({error})",
            "if hamgr was upgraded, restart the agent",
        ) from None
