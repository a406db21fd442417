"""The listeners of `hamgr web` and its exchange with the agent, in one process."""

import asyncio
import base64
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from litestar.exceptions import NotFoundException
from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.agent.control import CLIENTS_MAX, ApiServer, MonitorServer, StatusServer
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.control import (
    ANOMALIES_MAX,
    FIRING_MAX,
    STATUS_SOCKET,
    Anomaly,
    DeliveryRecord,
    ReceiverState,
    WebState,
    WebStateCommand,
)
from hamgr.options.values import Command
from hamgr.web import admission, connections
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.source import AgentSource
from hamgr.web.server import WebServer
from tests.unit.agent.fake_handlers import handlers

pytestmark = pytest.mark.quick


SAMPLE = Path(__file__).parents[4] / "etc/examples/postgresql.toml"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@pytest.fixture
def config(monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(connections, "IDLE_TIMEOUT_S", 600)
    sample = parse(SAMPLE.read_text(), placeholders=True).config
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        main, probe = (f"127.0.0.1:{sock.getsockname()[1]}" for sock in (a, b))
    return replace(sample, web=replace(sample.web, listen=main, probe_listen=probe))


@contextlib.asynccontextmanager
async def running(config: Config, directory: Path) -> AsyncIterator[tuple[WebServer, Collector]]:
    source = AgentSource(directory)
    collector = Collector(source, directory, 1)
    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        server = WebServer(tasks, source, collector)
        await server.configure(config)
        yield server, collector
        await server.close()


async def connect(listen: str) -> Connection:
    return await asyncio.open_connection(*listen.split(":"))


async def get(
    connection: Connection, path: str = "/metrics", host: str = "localhost", headers: str = ""
) -> int:
    reader, writer = connection
    writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n".encode())
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
    return int(head.split()[1])


def test_new_configuration_takes_effect_without_closing_a_connection(
    config: Config, tmp_path: Path
) -> None:
    async def run() -> None:
        async with running(config, tmp_path) as (server, collector):
            main, probe = await connect(config.web.listen), await connect(config.web.probe_listen)
            assert await get(main, host="crm.example") == 403
            web = replace(config.web, host_names=("crm.example",))
            for command in ("/bin/true", "/bin/false"):
                alerts = replace(config.alerts, command=Command([command]))
                await server.configure(replace(config, web=web, alerts=alerts))
                assert (await get(main, host="crm.example"), await get(probe)) == (200, 200)
                assert len(collector.subscribers) == 1
            await server.configure(config)
            assert not collector.subscribers
            for _, writer in (main, probe):
                writer.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("address", "reached_at"),
    [("0.0.0.0", "127.0.0.2"), ("192.0.2.1", "127.0.0.1")],
    ids=["overlapping", "not an address of this machine"],
)
def test_load_balancer_is_served_while_its_listener_changes(
    config: Config, tmp_path: Path, address: str, reached_at: str
) -> None:
    old = config.web.probe_listen
    changed = replace(config.web, probe_listen=old.replace("127.0.0.1", address))

    async def run() -> None:
        async with running(config, tmp_path) as (server, _):
            before = await connect(old)
            assert await get(before) == 200
            await server.configure(replace(config, web=changed))
            after = await connect(old.replace("127.0.0.1", reached_at))
            assert (await get(before), await get(after)) == (200, 200)
            for _, writer in (before, after):
                writer.close()
        with pytest.raises(ConnectionRefusedError):
            await connect(old)

    asyncio.run(run())


def test_missing_certificate_leaves_the_probe_listener_open(config: Config, tmp_path: Path) -> None:
    missing = str(tmp_path / "missing.pem")
    broken = replace(config, web=replace(config.web, cert_file=missing, key_file=missing))

    async def run() -> None:
        async with running(broken, tmp_path) as (server, _):
            probe = await connect(config.web.probe_listen)
            assert await get(probe) == 200
            await server.configure(config)
            main = await connect(config.web.listen)
            assert await get(main) == 200
            await server.configure(broken)
            assert await get(probe) == 200
            with pytest.raises(ConnectionRefusedError):
                await connect(config.web.listen)
            for _, writer in (main, probe):
                writer.close()

    asyncio.run(run())


def test_idle_connections_make_room_for_a_request(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 4)

    async def run() -> None:
        async with running(config, tmp_path):
            clients = [await connect(config.web.probe_listen) for _ in range(8)]
            assert await get(clients[-1]) == 200
            assert [await reader.read() for reader, _ in clients[:4]] == [b""] * 4
            for _, writer in clients:
                writer.close()

    asyncio.run(run())


@pytest.mark.parametrize("sent", [b"", b"GET /metr"])
def test_connection_without_a_complete_request_is_closed(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(connections, "IDLE_TIMEOUT_S", 0.2)

    async def run() -> None:
        async with running(config, tmp_path):
            reader, writer = await connect(config.web.probe_listen)
            writer.write(sent)
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()

    asyncio.run(run())


def test_agent_accepts_the_largest_web_state(tmp_path: Path) -> None:
    keys = [f"{number:080}" for number in range(1024)]
    record = DeliveryRecord(firing=tuple(keys[:FIRING_MAX]), epochs=dict.fromkeys(keys, 2**62))
    state = WebState(
        receivers=(ReceiverState(record=record),),
        anomalies=(Anomaly(signal=keys[0], text='"' * 300),) * ANOMALIES_MAX,
    )
    published: list[WebState] = []

    async def run() -> None:
        agent = MonitorServer(tmp_path, handlers(web_state=published.append))
        await agent.start()
        await AgentSource(tmp_path).call(WebStateCommand(state), 60)
        await agent.close()

    asyncio.run(run())
    assert published == [state]


def test_excess_reports_of_one_client_are_refused_while_the_disk_hangs(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, started = threading.Event(), []

    def report(*arguments: object) -> None:
        started.append(arguments)
        disk.wait(120)
        raise NotFoundException

    monkeypatch.setattr(Collector, "report", report)

    async def run() -> None:
        async with running(config, tmp_path):
            clients = [await connect(config.web.listen) for _ in range(admission.WAITING_MAX + 3)]
            replies = [asyncio.create_task(get(each, "/api/v1/report")) for each in clients[1:]]
            done, _ = await asyncio.wait(replies, return_when=asyncio.FIRST_COMPLETED)
            assert [reply.result() for reply in done] == [503]
            address = config.web.listen.split(":")
            clients.append(await asyncio.open_connection(*address, local_addr=("127.0.0.2", 0)))
            other = asyncio.create_task(get(clients[-1], "/api/v1/report"))
            await asyncio.wait([other], timeout=0.2)
            assert await get(clients[0]) == 200 and len(started) <= 1
            disk.set()
            assert await other == 404
            await asyncio.wait(replies)
            for _, writer in clients:
                writer.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    "sent",
    [
        b"GET /" + b"x" * 40_000,
        b"GET /metrics HTTP/1.1\r\nx: " + b"x" * 40_000,
        b"GET /metrics HTTP/1.1\r\n" + b"x: x\r\n" * 200,
        b"GET /metrics HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 200,
        b"GET /metrics HTTP/1.1\r\n\r\n" * 200,
    ],
    ids=["path", "header", "headers", "chunks", "pipeline"],
)
def test_excessive_request_ends_the_connection_without_a_log_message(
    config: Config, tmp_path: Path, sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        async with running(config, tmp_path):
            reader, writer = await connect(config.web.probe_listen)
            writer.write(sent)
            with contextlib.suppress(ConnectionResetError):
                assert b" 200 " not in await reader.read()
            writer.close()

    asyncio.run(run())
    assert not [record for record in caplog.records if record.levelname != "INFO"]


def test_limits_apply_to_each_request_and_not_to_the_connection(
    config: Config, tmp_path: Path
) -> None:
    async def run() -> None:
        async with running(config, tmp_path):
            client = await connect(config.web.probe_listen)
            assert {await get(client, host="x" * 1000) for _ in range(120)} == {200}
            client[1].close()

    asyncio.run(run())


def test_unfinished_handshakes_displace_only_connections_of_their_own_address(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "TLS_CONNECTIONS_MAX", 4)
    authority, pem = certificates.authority(certificates.new_key()), tmp_path / "web.pem"
    pem.write_text(certificates.issue(authority, "n1", ["127.0.0.1"]).combined)
    web = replace(config.web, cert_file=str(pem), key_file=str(pem))
    context = ssl.create_default_context(cadata=authority.certificate)

    async def run() -> None:
        async with running(replace(config, web=web), tmp_path):
            operator = await asyncio.open_connection(
                *web.listen.split(":"), ssl=context, local_addr=("127.0.0.2", 0)
            )
            flood = [await connect(web.listen) for _ in range(8)]
            assert [await reader.read() for reader, _ in flood[:5]] == [b""] * 5
            assert await get(operator) == 200
            for _, writer in (operator, *flood):
                writer.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("stored", "sent", "status"),
    [("p" * 16, "p" * 16, 200), ("p" * 16, "p" * 15, 401), ("", "", 503), (None, "", 503)],
)
def test_password_protects_reading_but_not_the_probe_listener(
    config: Config, tmp_path: Path, stored: str | None, sent: str, status: int
) -> None:
    if stored is not None:
        (tmp_path / "password").write_text(f"{stored}\n")
    web = replace(config.web, password_file=str(tmp_path / "password"))
    login = f"Authorization: Basic {base64.b64encode(f'me:{sent}'.encode()).decode()}\r\n"

    async def run() -> None:
        async with running(replace(config, web=web), tmp_path):
            main, probe = await connect(web.listen), await connect(web.probe_listen)
            for path in ("/", "/nodes", "/incidents", "/metrics", "/api/v1/status"):
                assert await get(main, path, headers=login) == status
            for path in ("report", "report.html", "operations", "groups/crm/placement"):
                for headers in ("", "Authorization: Basic é\r\n"):
                    assert await get(main, f"/api/v1/{path}", headers=headers) == max(status, 401)
            assert await get(probe) == 200
            for _, writer in (main, probe):
                writer.close()

    asyncio.run(run())


def test_users_of_the_status_socket_do_not_exclude_the_api(tmp_path: Path) -> None:
    async def run() -> None:
        servers = [kind(tmp_path, handlers()) for kind in (StatusServer, ApiServer)]
        for server in servers:
            await server.start()
        path = tmp_path / STATUS_SOCKET
        users = [await asyncio.open_unix_connection(path) for _ in range(CLIENTS_MAX)]
        assert "status" in await AgentSource(tmp_path).forward({"do": "status"}, 60)
        for _, writer in users:
            writer.close()
        for server in servers:
            await server.close()

    asyncio.run(run())
