"""The delivery of notices by webhook, mail and command."""

import asyncio
import json
import re
import socket
import time
from pathlib import Path

import pytest
from aiosmtpd.handlers import Mailbox
from aiosmtpd.smtp import SMTP
from msgspec.structs import replace

from hamgr.config.monitoring import AlertSettings
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND
from hamgr.options.values import Command
from hamgr.web.monitoring.alerts import delivery
from hamgr.web.monitoring.alerts.notices import Notice
from tests.unit.web.monitoring.receivers import webhook

pytestmark = pytest.mark.quick


NOTICE = Notice(
    cluster="crm",
    sender="n2",
    time=0,
    state="firing",
    key="node_offline/n1",
    severity="warning",
    text="n1 is down",
)


async def deliver(settings: AlertSettings, count: int) -> None:
    """Send NOTICE to all receivers, until `count` of them have accepted it."""
    outboxes = [delivery.Outbox(receiver) for receiver in delivery.receivers(settings)]
    accepted = asyncio.Semaphore(0)
    tasks = [asyncio.create_task(outbox.run()) for outbox in outboxes]
    for outbox in outboxes:
        outbox.put(NOTICE, accepted.release)
    for _ in range(count):
        await accepted.acquire()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@pytest.mark.ci
def test_receivers_are_retried_and_a_hanging_one_delays_no_other(tmp_path: Path) -> None:
    async def run(hook_port: int, hanging_port: int) -> None:
        handler, loop = Mailbox(tmp_path / "mail"), asyncio.get_running_loop()
        async with await loop.create_server(
            lambda: SMTP(handler, hostname="localhost"), "127.0.0.1"
        ) as smtp:
            (tmp_path / "urls").write_text(
                f"# A comment.\njson://127.0.0.1:{hanging_port}/?rto=600\njson://127.0.0.1:{hook_port}/\n"
                f"mailto://127.0.0.1:{smtp.sockets[0].getsockname()[1]}?from=ha@example.com&to=ops@example.com\n"
            )
            command = Command(["/usr/bin/tee", str(tmp_path / "stdin")])
            await deliver(AlertSettings(urls_file=str(tmp_path / "urls"), command=command), 3)

    with webhook(refusals=1) as hook, socket.create_server(("127.0.0.1", 0)) as hanging:
        asyncio.run(run(hook.port, hanging.getsockname()[1]))
    ((body,), (mail,)) = hook.received, (tmp_path / "mail/new").iterdir()
    assert (body["type"], body["title"]) == ("warning", NOTICE.title)
    assert NOTICE.text in body["message"]
    assert NOTICE.key in mail.read_text()
    assert json.loads((tmp_path / "stdin").read_text())["key"] == NOTICE.key


@pytest.mark.parametrize("refuses_digests", [False, True])
def test_waiting_notices_share_a_message_unless_the_receiver_refuses_it(
    monkeypatch: pytest.MonkeyPatch, refuses_digests: bool
) -> None:
    monkeypatch.setattr(delivery, "RETRY", RetryPolicy(SECOND // 1000, SECOND))
    notices = [replace(NOTICE, text=f"<{number}>") for number in range(50)]
    notices[5] = replace(notices[5], severity="critical")
    messages: list[Notice] = []

    async def send(message: Notice) -> str:
        if refuses_digests and message not in notices:
            return "too long"
        messages.append(message)
        return ""

    async def run() -> None:
        outbox = delivery.Outbox(delivery.Receiver("chat", send, takes_digests=True))
        accepted = asyncio.Semaphore(0)
        for notice in notices:
            outbox.put(notice, accepted.release)
        outbox.put(replace(NOTICE, text="<obsolete>"), accepted.release, lambda: False, series=1)
        task = asyncio.create_task(outbox.run())
        for _ in notices:
            await accepted.acquire()
        task.cancel()

    asyncio.run(run())
    received = re.findall("<.*?>", "".join(each.text for each in messages))
    assert received == [each.text for each in notices]
    if not refuses_digests:
        assert [each.severity for each in messages] == ["critical", "warning"]


def test_command_that_hangs_is_killed_and_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery, "ATTEMPT_TIMEOUT_S", 1.0)
    monkeypatch.setattr(delivery, "RETRY", RetryPolicy(SECOND // 100, SECOND))
    script = f"if mkdir {tmp_path}/first; then sleep 600; fi"
    asyncio.run(deliver(AlertSettings(command=Command(["/bin/sh", "-c", script])), 1))


def test_error_does_not_reveal_the_password(tmp_path: Path) -> None:
    (tmp_path / "urls").write_text("nonsense://user:hunter2hunter2@127.0.0.1/")
    (receiver,) = delivery.receivers(AlertSettings(urls_file=str(tmp_path / "urls")))
    error = asyncio.run(receiver.send(NOTICE))
    assert error
    assert "hunter2" not in error + receiver.name


def test_unreachable_receiver_is_reported_and_an_obsolete_notice_is_discarded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(delivery, "RETRY", RetryPolicy(SECOND // 100, SECOND))
    monkeypatch.setattr(delivery, "FAILING_AFTER_S", 0.02)
    error, delivered = "no route to host", []

    async def send(_: Notice) -> str:
        return error

    async def run() -> None:
        nonlocal error
        outbox = delivery.Outbox(delivery.Receiver("hook", send))
        task = asyncio.create_task(outbox.run())

        def is_working() -> bool:
            return not outbox.is_failing(time.monotonic())

        async def drain() -> None:
            while not outbox.is_idle:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        outbox.put(NOTICE, lambda: delivered.append("obsolete"), is_working)
        await drain()
        assert not is_working()
        assert not outbox.is_failing(time.monotonic() + delivery.FAILURE_MEMORY_S)
        error = ""
        outbox.put(NOTICE, lambda: delivered.append("current"))
        await drain()
        assert is_working()
        task.cancel()

    asyncio.run(run())
    assert delivered == ["current"]
