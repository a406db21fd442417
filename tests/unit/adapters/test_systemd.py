"""Messages to systemd and the journal, received by a socket of the test.

tests/integration/systemd uses the real ones.
"""

import itertools
import logging
import os
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from hamgr.adapters.systemd import (
    JOURNAL_PROBE_INTERVAL,
    JOURNAL_PROBES_MAX,
    EscapingFormatter,
    JournalHandler,
    JournalProbe,
    Notifier,
    StreamHandler,
    hamgr_fields,
    journal_field,
    log_handler,
)
from hamgr.agent.dispatch import report
from hamgr.model.effects import Log
from hamgr.model.reasons import Code
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def listener(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as made:
        made.settimeout(5)
        made.bind(str(tmp_path / "socket"))
        yield made


@pytest.fixture
def logger():
    made = logging.getLogger("hamgr.engine")
    level, propagate = made.level, made.propagate
    made.setLevel(logging.INFO)
    made.propagate = False
    made.disabled = False  # Another tool that configured logging may have disabled it.
    yield made
    made.setLevel(level)
    made.propagate = propagate
    for handler in list(made.handlers):
        made.removeHandler(handler)
        handler.close()


def test_notification_reaches_the_socket(listener):
    environment = {"NOTIFY_SOCKET": listener.getsockname()}
    Notifier(environment).notify("READY=1\nSTATUS=standby for crm")
    assert listener.recv(1000) == b"READY=1\nSTATUS=standby for crm"


def test_an_abstract_socket_works_too():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0hamgr-test-{os.getpid()}")
        listener.settimeout(5)
        Notifier({"NOTIFY_SOCKET": f"@hamgr-test-{os.getpid()}"}).notify("READY=1")
        assert listener.recv(100) == b"READY=1"


def test_no_child_inherits_the_managers_socket(listener):
    program = (
        "import subprocess, sys; from hamgr.adapters.systemd import Notifier\n"
        "Notifier().notify('READY=1')\n"
        "subprocess.run(['env'], check=True)\n"
    )
    seen = subprocess.run(
        [sys.executable, "-c", program],
        check=True,
        capture_output=True,
        text=True,
        env={
            "NOTIFY_SOCKET": listener.getsockname(),
            "WATCHDOG_USEC": "5000000",
            "PYTHONPATH": str(ROOT),
            "PATH": os.environ["PATH"],
            "KEPT": "1",
        },
    ).stdout
    assert listener.recv(100) == b"READY=1"
    assert "KEPT=1" in seen
    assert "NOTIFY_SOCKET" not in seen
    assert "WATCHDOG" not in seen


def test_watchdog_interval_applies_only_to_the_named_process():
    assert Notifier({"WATCHDOG_USEC": "5000000"}).watchdog == 5 * SECOND
    assert Notifier({"WATCHDOG_USEC": "5000000", "WATCHDOG_PID": "1"}).watchdog == 0
    assert (
        Notifier({"WATCHDOG_USEC": "5000000", "WATCHDOG_PID": str(os.getpid())}).watchdog
        == 5 * SECOND
    )


def test_without_a_manager_nothing_happens():
    notifier = Notifier({})
    notifier.notify("READY=1")
    assert (notifier.watchdog, notifier.lost) == (0, 0)


def test_stalled_or_missing_manager_does_not_block(listener):
    notifier = Notifier({"NOTIFY_SOCKET": listener.getsockname()})
    for _ in range(10_000):
        notifier.notify("WATCHDOG=1")
    assert notifier.lost > 0
    lost = notifier.lost
    os.unlink(listener.getsockname())
    notifier.notify("WATCHDOG=1")
    assert notifier.lost == lost + 1


def entry(listener) -> dict[bytes, bytes]:
    return dict(line.split(b"=", 1) for line in listener.recv(65536).splitlines())


def test_engine_log_record_becomes_journal_fields(listener, logger):
    logger.addHandler(JournalHandler(listener.getsockname()))
    report(
        Log(
            reason=Code.STARTING(epoch=7, cause=Code.ASSIGNED()),
            group="crm",
            node="n1",
        )
    )
    message = entry(listener)
    assert (
        message[b"MESSAGE"]
        == b"crm: n1: starting (epoch 7): the plan assigns the group to this node"
    )
    assert {name: value for name, value in message.items() if name.startswith(b"HAMGR_")} == {
        b"HAMGR_GROUP": b"crm",
        b"HAMGR_NODE": b"n1",
        b"HAMGR_REASON": b"STARTING",
        b"HAMGR_EPOCH": b"7",
        b"HAMGR_CAUSE": b"the plan assigns the group to this node",
    }
    assert (message[b"PRIORITY"], message[b"SYSLOG_IDENTIFIER"]) == (b"6", b"hamgr")


def test_empty_extras_are_omitted(listener, logger):
    logger.addHandler(JournalHandler(listener.getsockname()))
    report(Log(reason=Code.LEASE_EXPIRED(generation=2, cause=Code.NO_ACKS())))
    message = entry(listener)
    assert b"HAMGR_GROUP" not in message
    assert message[b"PRIORITY"] == b"4"


def test_a_message_of_several_lines_stays_one_entry(listener, logger):
    logger.addHandler(JournalHandler(listener.getsockname()))
    logger.error("first\nPRIORITY=0")
    assert listener.recv(65536).startswith(b"MESSAGE=first\\nPRIORITY=0\nPRIORITY=3\n")
    assert journal_field("A", "b\nc") == b"A\n" + (3).to_bytes(8, "little") + b"b\nc\n"


def test_stalled_journal_does_not_block(listener, logger):
    handler = JournalHandler(listener.getsockname())
    logger.addHandler(handler)
    for _ in range(5_000):
        logger.info("x" * 200)
    assert handler.lost > 0


def test_oversized_message_is_truncated(listener, logger):
    handler = JournalHandler(listener.getsockname())
    logger.addHandler(handler)
    logger.info("x" * 10_000_000)
    assert handler.lost == 0


def test_unread_standard_error_does_not_block(logger):
    reader, writer = os.pipe()
    try:
        with os.fdopen(writer, "w") as stream:
            handler = StreamHandler(stream)
            logger.addHandler(handler)
            for _ in range(5_000):
                logger.info("x" * 200)
            assert handler.lost > 0
        assert os.read(reader, 201) == b"x" * 200 + b"\n"
    finally:
        os.close(reader)


def test_the_journal_is_used_only_where_standard_error_leads_there(monkeypatch):
    here = os.fstat(2)
    monkeypatch.setenv("JOURNAL_STREAM", f"{here.st_dev}:{here.st_ino}")
    with_journal = log_handler()
    monkeypatch.setenv("JOURNAL_STREAM", "1:1")
    assert isinstance(with_journal, JournalHandler)
    with_journal.close()
    assert isinstance(log_handler(), StreamHandler)


def test_control_characters_in_log_messages_are_escaped() -> None:
    hostile = "x\x1b[2J\nFORGED\x9b\u2028"
    failure = (ValueError, ValueError(hostile), None)
    record = logging.LogRecord("hamgr", logging.INFO, "", 1, "by %s", (hostile,), failure)
    first, *traceback = EscapingFormatter().format(record).split("\n")
    assert "FORGED" in first and first.isprintable()
    assert traceback and all(line.isprintable() and line.startswith(" ") for line in traceback)
    assert hamgr_fields({"facts": {"operator": hostile}})["HAMGR_OPERATOR"].isprintable()


@pytest.mark.parametrize("is_full", [False, True])
def test_probe_notices_a_journal_that_does_not_read(tmp_path: Path, is_full: bool) -> None:
    path, clock = str(tmp_path / "socket"), itertools.count(0, JOURNAL_PROBE_INTERVAL)
    kind = socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with closing(JournalProbe(path)) as probe, socket.socket(*kind) as journal:

        def is_stalled(*, reads: bool) -> bool:
            for _ in range(JOURNAL_PROBES_MAX + 1):
                with suppress(BlockingIOError):
                    while reads:
                        journal.recv(1)
                probe.awake(next(clock))
            return probe.is_stalled

        assert not is_stalled(reads=False), "a machine need not have journald"
        journal.bind(path)
        with suppress(BlockingIOError):
            while is_full:
                with socket.socket(*kind) as sender:
                    sender.sendto(b"x", path)
        assert is_stalled(reads=False)
        assert not is_stalled(reads=True)
