"""Authorizes the actions that `hamgr web` forwards, and turns them into requests."""

import asyncio
import hmac
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from hamgr.agent.disk import DiskWorker
from hamgr.control import ActionCommand, CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import running_operation
from hamgr.model.operation import Operation
from hamgr.model.reasons import Code
from hamgr.model.records import Request
from hamgr.model.types import NodeName, RequestKind, RequestState
from hamgr.options.secrets import PASSWORD_LENGTH_MIN, SecretFileError, read_secret
from hamgr.ports import NodeConfig

PERMITTED = (
    RequestKind.SWITCHOVER,
    RequestKind.STANDBY,
    RequestKind.RESUME,
    RequestKind.MAINTENANCE_ON,
    RequestKind.MAINTENANCE_OFF,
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
        config: Callable[[], NodeConfig],
        engine: Callable[[], Engine | None],
        reader: DiskWorker,
        submit: Callable[[Request, Progress, float], Awaitable[Request | None]],
    ) -> None:
        self._node = node
        self._config = config
        self._engine = engine
        self._reader = reader
        self._submit = submit

    async def submit(
        self, command: ActionCommand, progress: Progress, within_s: float
    ) -> Request | None:
        """Return the completed request, or None after `within_s` seconds. Raises CommandError."""
        if not hmac.compare_digest(command.token.encode(), (await self._token()).encode()):
            raise CommandError(ErrorCode.PERMISSION_DENIED, "the token is wrong")
        user = f"/uid={command.user_id}" if command.user_id else ""
        request = Request(
            id=command.id,
            kind=command.kind,
            group=command.group,
            node=command.node,
            by=f"web:{command.client}{user}@{self._node}",
        )
        if command.kind is RequestKind.OPERATION:
            self._authorize(command.procedure)
            operation = Operation(
                name=command.procedure, arguments=command.arguments, timeout_s=command.timeout_s
            )
            request = replace(request, operation=operation)
        elif command.kind is RequestKind.CANCEL:
            engine = self._engine()
            target = running_operation(engine) if engine else None
            if target is None or target.operation is None or target.id != command.cancels:
                reason = str(Code.OPERATION_ENDED(operation=command.cancels))
                return replace(request, state=RequestState.REFUSED, reason=reason)
            self._authorize(target.operation.name)
            request = replace(request, parent=target.id)
        elif command.kind is RequestKind.STANDBY and command.force:
            self._authorize_outage()
            request = replace(request, confirmed=True)
        elif command.kind not in PERMITTED:
            raise CommandError(ErrorCode.NOT_ALLOWED, f"the token does not permit {command.kind}")
        return await self._submit(request, progress, within_s)

    def _authorize_outage(self) -> None:
        if not self._config().web_allows_operations:
            raise CommandError(
                ErrorCode.NOT_ALLOWED,
                "the token may not stop services; set allow_operations = true in [web]",
            )

    def _authorize(self, procedure: str) -> None:
        """Raise CommandError unless the token may begin and cancel a procedure."""
        self._authorize_outage()
        if procedure not in PERMITTED_PROCEDURES:
            raise CommandError(
                ErrorCode.NOT_ALLOWED, "the token does not permit this operation; use the command"
            )

    async def _token(self) -> str:
        path = self._config().web_token_file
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
