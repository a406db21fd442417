"""Tests of the control server over a real socket, with fake command handlers."""

import asyncio
import json
import logging
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from hamgr.agent import control as module
from hamgr.agent.control import CLIENTS_MAX, LINE_BYTES_MAX, ControlServer, StatusServer
from hamgr.control import SOCKET, STATUS_SOCKET, CommandError, ErrorCode
from hamgr.model.database.backups import Task, TaskKind, TaskState
from hamgr.model.database.requests import MemberOperation, PausePoolers, RequestRefusedError
from hamgr.model.records import Request
from tests.unit.agent.fake_handlers import handlers

pytestmark = pytest.mark.quick


REQUEST = {"do": "request", "request": {"id": "7", "kind": "switchover", "group": "crm"}}


class Client:
    def __init__(self, run_dir: Path, name: str = SOCKET) -> None:
        self._path = run_dir / name

    async def __aenter__(self) -> "Client":
        self.reader, self.writer = await asyncio.open_unix_connection(self._path, limit=1 << 24)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.close()

    async def send(self, line: bytes | dict[str, Any]) -> None:
        self.writer.write((json.dumps(line).encode() if isinstance(line, dict) else line) + b"\n")
        await self.writer.drain()

    async def answer(self) -> dict[str, Any]:
        answer: dict[str, Any] = json.loads(await self.reader.readline())
        return answer

    async def call(self, line: bytes | dict[str, Any]) -> dict[str, Any]:
        await self.send(line)
        return await self.answer()


def run_with_server(
    run_dir: Path,
    scenario: Callable[[ControlServer], Awaitable[None]],
    write_timeout_s: float = module.WRITE_TIMEOUT_S,
    **overrides: Any,
) -> None:
    async def run() -> None:
        control = ControlServer(run_dir, handlers(**overrides), write_timeout_s)
        await control.start()
        try:
            async with asyncio.timeout(30):
                await scenario(control)
        finally:
            await control.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("operation", "expected", "result", "answer"),
    [
        ("restart", MemberOperation.RESTART, None, ""),
        ("reinit", MemberOperation.REINITIALIZE, RequestRefusedError("no"), "no"),
        ("pause-poolers", PausePoolers(), None, ""),
        (
            '{"kind":"poll","id":"7"}',
            Task(kind=TaskKind.POLL, id="7"),
            TaskState(progress="1%"),
            '{"progress":"1%","measured":null,"error":"","result":null,"is_staged":false,'
            '"origin":null}',
        ),
    ],
)
def test_database_command_keeps_its_wire_format(
    tmp_path: Path, operation: str, expected: object, result: object, answer: str
) -> None:
    database = AsyncMock(side_effect=[result])

    async def scenario(control: ControlServer) -> None:
        command = {"do": "database", "group": "g", "service": "db", "node": "n1"}
        async with Client(tmp_path) as client:
            assert (await client.call(command | {"operation": operation}))["answer"] == answer
            assert (await client.call(command | {"operation": "unknown"}))["answer"]

    run_with_server(tmp_path, scenario, database=database)
    database.assert_awaited_once_with("g", "db", expected, "n1")


def test_status(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            answer = await client.call({"do": "status"})
            assert answer["status"]["schema"] == 2
            assert answer["status"]["process"]["phase"] == "running"

    run_with_server(tmp_path, scenario)


def test_socket_is_private_and_removed_on_close(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        assert stat.S_IMODE((tmp_path / SOCKET).stat().st_mode) == 0o600

    run_with_server(tmp_path, scenario)
    assert not (tmp_path / SOCKET).exists()


def test_stale_socket_is_replaced(tmp_path: Path) -> None:
    (tmp_path / SOCKET).touch()

    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert "status" in await client.call({"do": "status"})

    run_with_server(tmp_path, scenario)


def test_request_sends_progress_and_result(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call(REQUEST) == {"progress": "submitted"}
            answer = (await client.answer())["answer"]
            assert (answer["state"], answer["reason"]) == ("done", "n2 took over")

    run_with_server(tmp_path, scenario)


def test_failed_request_returns_a_code_and_keeps_the_connection(tmp_path: Path) -> None:
    async def down(*_: Any) -> Request | None:
        raise CommandError(ErrorCode.ZOOKEEPER_UNAVAILABLE, "not connected")

    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call(REQUEST) == {
                "error": "not connected",
                "code": "zookeeper-unavailable",
            }
            assert "status" in await client.call({"do": "status"}), "the connection stays usable"

    run_with_server(tmp_path, scenario, request=down)


def test_fence_test_returns_a_result_or_an_error(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            command = {"do": "fence-test", "node": "n2", "within_s": 1e9}
            assert await client.call(command) == {"progress": "ipmi: n2 is on"}
            answer = (await client.answer())["answer"]
            assert (answer["state"], answer["by"], answer["reason"]) == (
                "passed",
                "n1",
                f"{module.WITHIN_S_MAX:g} s",
            )
            assert await client.call({**command, "node": "n1"}) == {
                "error": "n1 cannot test itself",
                "code": "invalid-argument",
            }

    run_with_server(tmp_path, scenario)


def test_rebuild_returns_a_summary_or_an_error(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call({"do": "rebuild", "down": ["n3"]}) == {"progress": "writing"}
            assert await client.answer() == {"answer": "rebuilt plan 7"}
            assert (await client.call({"do": "rebuild"}))["code"] == ErrorCode.NOT_ALLOWED

    run_with_server(tmp_path, scenario)


def test_stop(tmp_path: Path) -> None:
    reasons: list[str] = []

    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call({"do": "stop", "reason": "maintenance"}) == {"stopping": True}

    run_with_server(tmp_path, scenario, stop=reasons.append)
    assert reasons == ["maintenance"]


def test_reload_returns_notes_with_codes(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call({"do": "reload"}) == {
                "reloaded": [{"code": "file-matches", "text": "no change"}]
            }

    run_with_server(tmp_path, scenario)


def test_attributes_are_listed_set_or_refused(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            disk = {"name": "disk", "value": "old", "kept": "forever"}
            assert await client.call({"do": "attributes", "node": "n1"}) == {"attributes": [disk]}
            assert await client.call(
                {"do": "attributes", "node": "n1", "name": "disk", "value": "new", "reboot": True}
            ) == {"attributes": [{"name": "disk", "value": "new", "kept": "reboot"}]}
            assert await client.call({"do": "attributes", "node": "n9"}) == {
                "error": "no node is named 'n9'",
                "code": "invalid-argument",
            }

    run_with_server(tmp_path, scenario)


def test_recorder_returns_the_newest_entries(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert await client.call({"do": "recorder", "count": 2}) == {
                "entries": [{"at": 1}, {"at": 1}]
            }

    run_with_server(tmp_path, scenario)


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"no json",
        b"[]",
        b'{"do": "fly"}',
        b'{"do": "status", "more": 1}',
        b"\xff\xfe",
        b'{"do": "request"}',
        b'{"do": "status", "peers": "x"}',
    ],
)
def test_malformed_command_returns_an_error(tmp_path: Path, line: bytes) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            assert (await client.call(line))["code"] == ErrorCode.BAD_COMMAND
            assert "status" in await client.call({"do": "status"}), "the connection stays usable"

    run_with_server(tmp_path, scenario)


def test_overlong_line_closes_the_connection(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        async with Client(tmp_path) as client:
            answer = await client.call(b"x" * (LINE_BYTES_MAX + 1))
            assert answer["code"] == ErrorCode.BAD_COMMAND
            assert await client.reader.read() == b""

    run_with_server(tmp_path, scenario)


def test_client_limit_is_enforced(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        clients = [await Client(tmp_path).__aenter__() for _ in range(CLIENTS_MAX)]
        for client in clients:
            assert "status" in await client.call({"do": "status"})
        async with Client(tmp_path) as late:
            assert (await late.answer())["code"] == ErrorCode.TOO_MANY_CLIENTS
        for client in clients:
            await client.__aexit__()

    run_with_server(tmp_path, scenario)


def test_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    async def scenario(control: ControlServer) -> None:
        disconnected = asyncio.Event()
        watcher = logging.Handler()
        watcher.emit = lambda record: disconnected.set()  # type: ignore[method-assign]
        logger = logging.getLogger("hamgr.control")
        logger.addHandler(watcher)
        logger.setLevel(logging.DEBUG)
        try:
            async with Client(tmp_path) as slow, Client(tmp_path) as other:
                slow.writer.transport.pause_reading()  # type: ignore[attr-defined]
                await slow.send({"do": "recorder", "count": 200_000})
                assert "status" in await other.call({"do": "status"}), "others are served meanwhile"
                await disconnected.wait()
                slow.writer.transport.resume_reading()  # type: ignore[attr-defined]
                assert not (await slow.reader.read()).endswith(b"\n"), "the whole answer arrived"
        finally:
            logger.removeHandler(watcher)
            logger.setLevel(logging.NOTSET)

    run_with_server(tmp_path, scenario, write_timeout_s=0.05)


def test_status_socket_answers_queries_and_refuses_everything_else(tmp_path: Path) -> None:
    stops: list[str] = []

    async def scenario() -> None:
        server = StatusServer(tmp_path, handlers(stop=stops.append))
        await server.start()
        async with Client(tmp_path, STATUS_SOCKET) as client:
            assert (await client.call({"do": "status"}))["status"]["node"] == "n1"
            assert "explanation" in await client.call({"do": "explain", "group": "crm"})
            for command in (
                REQUEST,
                {"do": "stop"},
                {"do": "reload"},
                {"do": "recorder"},
                {"do": "job", "request": {"action": "start", "group": "g", "name": "j"}},
                {"do": "archive", "node": "n1", "request": {"number": 1, "hours": 1}},
                {"do": "drill", "node": "n1", "step": {"type": "inject", "token": ""}},
                {"do": "attributes", "node": "n1", "name": "disk", "value": "new"},
            ):
                assert (await client.call(command))["code"] == ErrorCode.PERMISSION_DENIED
            assert "status" in await client.call({"do": "status"})
        await server.close()

    asyncio.run(scenario())
    assert stops == []


def test_status_socket_accepts_a_flood_gradually_and_survives_deep_nesting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        server = StatusServer(tmp_path, handlers())
        await server.start()
        async with Client(tmp_path, STATUS_SOCKET) as client:
            nested = b'{"x":' + b"[" * 4000
            assert (await client.call(nested))["code"] == ErrorCode.BAD_COMMAND
            assert (await client.call(b"x" * 5000))["code"] == ErrorCode.BAD_COMMAND
        monkeypatch.setattr(module, "STATUS_PAUSE_MIN_S", 3600)
        flood = [await Client(tmp_path, STATUS_SOCKET).__aenter__() for _ in range(2 * CLIENTS_MAX)]
        # A server that accepted them all would have refused the last one by now.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(flood[-1].answer(), 0.2)
        for client in flood:
            client.writer.close()
        await server.close()

    asyncio.run(scenario())
