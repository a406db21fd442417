"""A worker handler whose requests misbehave on demand."""

import asyncio
import logging
import os
import time
from pathlib import Path

from msgspec import Struct

from hamgr.adapters.process.worker_server import Handler, run_blocking
from hamgr.databases.promotion.actions import Result
from hamgr.databases.runtime.messages import Act, Configure, Status
from hamgr.model.database.summary import Summary


class Do(Struct):
    what: str
    argument: str = ""


class Notice(Struct):
    text: str


class Obedient(Handler):
    request_type = Do

    async def handle(self, request: Do) -> object:
        match request.what:
            case "raise":
                raise ValueError(request.argument)
            case "exit":
                os._exit(3)
            case "block loop":
                time.sleep(3600)  # noqa: ASYNC251
            case "block thread":
                await run_blocking(lambda: time.sleep(3600))
            case "wait":
                try:
                    await asyncio.Event().wait()
                finally:
                    self.push(Notice("cancelled"))
            case "touch":
                await run_blocking(Path(request.argument).touch)
            case "log":
                logging.getLogger("obedient").warning(request.argument)
        return os.getpid()


class Primary(Handler):
    """The worker of a primary, which learns its role from an action. `progress` is its ID."""

    request_type = Configure | Act
    _has_role = False

    async def handle(self, request: Configure | Act) -> object:
        role = self._has_role = self._has_role or isinstance(request, Act)
        self.push(
            Status(
                score=100 if role else -1,
                score_reason="",
                is_primary=role,
                has_role=role,
                failure="",
                summary=Summary(),
                progress=os.getpid(),
            )
        )
        return Result(True) if isinstance(request, Act) else None


class Importing(Obedient):
    """Imports a library in each request."""

    preload = ("missing_library", "slow_library")

    async def handle(self, request: Do) -> object:
        return __import__("slow_library").__name__
