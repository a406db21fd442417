"""Fake command handlers for a control server."""

import asyncio
from collections.abc import Callable
from typing import Any

from hamgr.agent.control import ControlHandlers
from hamgr.control import (
    AgentStatus,
    Attribute,
    AttributesCommand,
    CommandError,
    ErrorCode,
    FenceTestResult,
    ProcessStatus,
)
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.spec import ClusterSpec, NodeSpec
from hamgr.model.types import RequestState
from hamgr.placement.model import Explanation
from hamgr.ports import ReloadCode, ReloadNote

STATUS = AgentStatus(
    process=ProcessStatus(pid=1, version="0", started_ago_s=1.0, phase="running"),
    node="n1",
    spec=ClusterSpec(name="crm", nodes=(NodeSpec(name="n1"),)),
    rings={},
    snapshot=None,
)


async def fake_reload() -> tuple[ReloadNote, ...]:
    return (ReloadNote(ReloadCode.FILE_MATCHES, "no change"),)


async def fake_request(
    request: Request, progress: Callable[[str], None], within: float
) -> Request | None:
    progress("submitted")
    await asyncio.sleep(0)
    return Request(id=request.id, kind=request.kind, state=RequestState.DONE, reason="n2 took over")


async def fake_apply(config: ConfigRecord, progress: Callable[[str], None]) -> ConfigRecord:
    if not config.document:
        raise CommandError(ErrorCode.CONFIG_REFUSED, "empty configuration")
    progress("stored")
    return config


async def fake_rebuild(down: tuple[str, ...], progress: Callable[[str], None]) -> str:
    if not down:
        raise CommandError(ErrorCode.NOT_ALLOWED, "n3 is unreachable")
    progress("writing")
    return "rebuilt plan 7"


async def fake_fence_test(
    node: str, within_s: float, progress: Callable[[str], None]
) -> FenceTestResult:
    if node == "n1":
        raise CommandError(ErrorCode.INVALID_ARGUMENT, "n1 cannot test itself")
    progress("ipmi: n2 is on")
    return FenceTestResult(node=node, by="n1", state="passed", reason=f"{within_s:g} s", devices=())


def attributes(command: AttributesCommand) -> tuple[Attribute, ...]:
    if command.node != "n1":
        raise ValueError(f"no node is named {command.node!r}")
    value = "old" if command.value is None else command.value
    return (Attribute(name="disk", value=value, kept="reboot" if command.reboot else "forever"),)


def handlers(**overrides: Any) -> ControlHandlers:
    return ControlHandlers(
        **{
            "explain": lambda group, node: Explanation(lines=(group, node)),
            "status": lambda: STATUS,
            "peer_statuses": None,
            "request": fake_request,
            "action": fake_request,
            "web_state": lambda state: None,
            "stop": lambda reason: None,
            "reload": fake_reload,
            "recorder": lambda count: [{"at": 1}] * count,
            "configuration": dict,
            "apply": fake_apply,
            "rebuild": fake_rebuild,
            "job": None,
            "archive": None,
            "drill": None,
            "checkpoint": None,
            "database": lambda *arguments: asyncio.sleep(0),
            "attributes": attributes,
            "fence_test": fake_fence_test,
            **overrides,
        },
    )
