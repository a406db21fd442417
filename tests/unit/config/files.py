"""A valid configuration file for tests, and helpers that modify and parse it."""

import os
import re

import pytest

from hamgr.config.load import ParseResult, parse
from hamgr.options.issues import ConfigIssue

GOOD = """\
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]
key_file = "/etc/hamgr/cluster.key"

[heartbeat]
interval = "100ms"

[address]
lifetime = "2s"

[node.n1]
addresses = ["10.0.0.11", "10.1.0.11"]
[node.n2]
addresses = ["10.0.0.12", "10.1.0.12"]
[node.n3]
addresses = ["10.0.0.13", "10.1.0.13"]
witness = true

[group.crm]
nodes = ["n1", "n2"]
vips = ["10.0.0.100/24"]
stop_within = "0s"
[[group.crm.service]]
name = "app"
promote = "/usr/local/lib/crm/promote"
demote = "/usr/local/lib/crm/demote"
monitor = { command = "/usr/local/lib/crm/check" }
"""
PROMOTE = 'promote = "/usr/local/lib/crm/promote"'
DEMOTE = 'demote = "/usr/local/lib/crm/demote"'
MONITOR = 'monitor = { command = "/usr/local/lib/crm/check" }'
HOOK = f"{PROMOTE}\n{DEMOTE}\n{MONITOR}"


def changed(*changes: tuple[str, str]) -> str:
    """Return GOOD with each (old, new) replacement applied. Each old text must occur once."""
    text = GOOD
    for old, new in changes:
        assert text.count(old) == 1, f"{old!r} occurs {text.count(old)} times"
        text = text.replace(old, new)
    return text


def reading(*changes: tuple[str, str]) -> ParseResult:
    return parse(changed(*changes))


def errors(*changes: tuple[str, str]) -> list[tuple[int | None, str, str]]:
    return [_plain(error) for error in reading(*changes).errors]


def warnings(*changes: tuple[str, str]) -> list[tuple[int | None, str, str]]:
    return [_plain(error) for error in reading(*changes).warnings]


def _plain(error: ConfigIssue) -> tuple[int | None, str, str]:
    return error.line, error.key, error.text


def pretend_owner(monkeypatch: pytest.MonkeyPatch, uid: int) -> None:
    """Make os.fstat report another owner for every file. Only root could really change it."""
    fstat = os.fstat

    def with_owner(descriptor: int) -> os.stat_result:
        real = fstat(descriptor)
        return os.stat_result((*real[:4], uid, *real[5:]))

    monkeypatch.setattr(os, "fstat", with_owner)


def matches(texts: list[str], patterns: list[str]) -> bool:
    """Return whether there is one text per pattern, and each contains its regular expression."""
    return len(texts) == len(patterns) and all(map(re.search, patterns, texts))
