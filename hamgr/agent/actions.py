"""Authorizes the actions that `hamgr web` forwards, and turns them into requests."""

import asyncio
import hmac
from collections.abc import Awaitable, Callable

from hamgr.agent.disk import DiskWorker
from hamgr.control import ActionCommand, CommandError, ErrorCode
from hamgr.model.operation import Operation
from hamgr.model.records import Request
from hamgr.model.types import NodeName, RequestKind
from hamgr.options.secrets import PASSWORD_LENGTH_MIN, SecretFileError, read_secret

PERMITTED = (
    RequestKind.SWITCHOVER,
    RequestKind.STANDBY,
    RequestKind.RESUME,
    RequestKind.MAINTENANCE_ON,
    RequestKind.MAINTENANCE_OFF,
    RequestKind.CANCEL,
)
PERMITTED_PROCEDURES = (
    "group stop",
    "group start",
    "group restart",
    "cluster stop",
    "cluster start",
    "database restart",
)
READ_TIMEOUT_S = 5.0
Progress = Callable[[str], None]


class ActionSubmitter:
    """Handles the `action` command of the status socket."""

    def __init__(
        self,
        node: NodeName,
        token_file: Callable[[], str],
        reader: DiskWorker,
        submit: Callable[[Request, Progress, float], Awaitable[Request | None]],
    ) -> None:
        self._node, self._token_file, self._reader, self._submit = node, token_file, reader, submit

    async def submit(
        self, command: ActionCommand, progress: Progress, within_s: float
    ) -> Request | None:
        """Return the completed request, or None after `within_s` seconds. Raises CommandError."""
        if not hmac.compare_digest(command.token.encode(), (await self._token()).encode()):
            raise CommandError(ErrorCode.PERMISSION_DENIED, "the token is wrong")
        operation = None
        if command.kind is RequestKind.OPERATION and command.procedure in PERMITTED_PROCEDURES:
            operation = Operation(
                name=command.procedure, arguments=command.arguments, timeout_s=command.timeout_s
            )
        elif command.kind not in PERMITTED:
            raise CommandError(ErrorCode.NOT_ALLOWED, f"the token does not permit {command.kind}")
        request = Request(
            id=command.id,
            kind=command.kind,
            group=command.group,
            node=command.node,
            operation=operation,
            parent=command.cancels,
            by=f"web:{command.client}@{self._node}",
        )
        return await self._submit(request, progress, within_s)

    async def _token(self) -> str:
        path = self._token_file()
        if not path:
            raise CommandError(ErrorCode.NOT_ALLOWED, "actions are off; set token_file in [web]")

        def read() -> str:
            try:
                return read_secret(path)
            except SecretFileError as error:
                raise OSError(str(error)) from None

        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                token = await self._reader.call("read the web token", read)
        except OSError as error:
            cause = str(error) or f"{path}: the disk does not respond"
            raise CommandError(ErrorCode.NOT_ALLOWED, f"actions are off: {cause}") from None
        if len(token) < PASSWORD_LENGTH_MIN:
            raise CommandError(
                ErrorCode.NOT_ALLOWED,
                f"actions are off: {path} must hold at least {PASSWORD_LENGTH_MIN} characters",
            )
        return token
