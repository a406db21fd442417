"""Compares what hamgr says about its health with what a client experiences."""

import http.client
import json
import socket
import subprocess
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from hamgr.config.web import WebSettings
from hamgr.model.types import SECOND, Instant
from hamgr.status.codes import ProblemCode, Trait
from hamgr.status.model import Health
from tests.integration.install.nodes import Node
from tests.lab import netns
from tests.lab.spec import LabError

OUTAGE = 10 * SECOND
"""After the client has failed for this long, no reachable node may say `healthy`."""
RECONNECTION = 2 * SECOND
"""The time that the client may need to notice that the service is back."""
_TIMEOUT_S = 10
_CLOSED_PORT = 9


class Statement(NamedTuple):
    """An answer of the CLI or the API."""

    node: str
    source: str
    health: str
    asked: Instant
    answered: Instant


def request(node: Node, path: str) -> bytes:
    """Return the body of a successful response of a node's `hamgr web`, or b""."""
    connection = http.client.HTTPConnection(WebSettings().listen, timeout=_TIMEOUT_S)
    with suppress(OSError, http.client.HTTPException), closing(connection):
        with netns.entered(node.namespace):
            connection.request("GET", path)
        response = connection.getresponse()
        return response.read() if response.status == http.client.OK else b""
    return b""


def api_health(node: Node) -> str:
    """Return the health according to a node's API, or "" if it gives none."""
    body = request(node, "/api/v1/status")
    return str(json.loads(body)["status"]["health"]) if body else ""


def api_problems(node: Node) -> dict[ProblemCode, str]:
    """Return the problems that can concern a failover, according to a node's API."""
    if not (body := request(node, "/api/v1/status")):
        return {ProblemCode.WEB_UNAVAILABLE: f"the API on {node} does not answer"}
    found = {ProblemCode(p["code"]): p["text"] for p in json.loads(body)["status"]["problems"]}
    harmless = Trait.REMINDER | Trait.UNRELATED_TO_FAILOVER
    return {
        code: text
        for code, text in found.items()
        if code is ProblemCode.RESTART_FAILED or not code.has(harmless)
    }


def cli_health(node: Node) -> str:
    """Return the health according to `hamgr status` on a node, or "" if it gives none."""
    with suppress(LabError, subprocess.TimeoutExpired, json.JSONDecodeError):
        return str(json.loads(node.attempt("hamgr status --json", _TIMEOUT_S).stdout)["health"])
    return ""


def statements(node: Node) -> list[Statement]:
    """Ask the API and the CLI of a node, if the client reaches that node."""
    found = []
    for source, ask in (("API", api_health), ("CLI", cli_health)):
        asked = time.monotonic_ns()
        if _is_reachable(node) and (health := ask(node)):
            found.append(Statement(node.name, source, health, asked, time.monotonic_ns()))
    return found


def false_healthy(
    statements: Iterable[Statement], acknowledged: Sequence[Instant], now: Instant
) -> dict[Instant, list[Statement]]:
    """Return the false statements by the start of their outage.

    `acknowledged` has the times of the client's commits up to `now`.
    """
    outages: dict[Instant, list[Statement]] = {}
    for statement in statements:
        until = statement.answered + RECONNECTION
        if statement.health == Health.HEALTHY and until <= now:
            last = max((at for at in acknowledged if at <= until), default=now)
            if statement.asked - last >= OUTAGE:
                outages.setdefault(last, []).append(statement)
    return outages


def _is_reachable(node: Node) -> bool:
    with netns.open_socket(node.site.switch, socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.settimeout(0.5)
        try:
            probe.connect((node.address, _CLOSED_PORT))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError) and not node.is_frozen
    return True
