"""Logging with systemd-python."""

import logging
import queue
import socket
import sys

import pytest

from hamgr.adapters import journal, systemd

pytestmark = pytest.mark.quick


def test_library_is_called_only_while_journald_reads(tmp_path):
    path, sent = str(tmp_path / "socket"), queue.Queue()
    record = logging.makeLogRecord({"msg": "a\nb", "levelno": logging.WARNING, "group": "crm"})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journald:
        journald.bind(path)
        journald.settimeout(60)
        probe = systemd.JournalProbe(path)
        handler = journal.QueuedJournalHandler(lambda *fields: sent.put(fields), probe)
        for _ in range(journal.WAITING_MAX + 10):
            handler.handle(record)
        handler.flush()
        assert sent.empty()
        journald.recv(1)
        assert {rb"MESSAGE=a\nb", b"PRIORITY=4", b"HAMGR_GROUP=crm"} <= {*sent.get(timeout=60)}
    probe.close()


def test_library_is_used_if_it_is_installed(monkeypatch):
    monkeypatch.setattr(systemd, "stderr_is_journal", lambda: True)
    monkeypatch.setattr(systemd, "JournalProbe", object)
    assert isinstance(journal.log_handler(), journal.QueuedJournalHandler)
    monkeypatch.setitem(sys.modules, "systemd.journal", None)
    handler = journal.log_handler()
    handler.close()
    assert isinstance(handler, systemd.JournalHandler)
