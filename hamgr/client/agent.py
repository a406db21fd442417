"""Client for the local agent's control socket.

Each connection carries one request and any number of responses, all as lines of JSON. The messages
are defined in `hamgr.control`.
"""

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from hamgr.control import SOCKET, STATUS_GROUP, STATUS_SOCKET, AgentStatus, Attribute, ErrorCode
from hamgr.model.errors import HamgrError
from hamgr.model.records import ConfigRecord
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import Explanation
from hamgr.ports import PEER_STATUS_TIMEOUT_S, ReloadNote

RUN_DIR = Path("/run/hamgr")
TIMEOUT_S = 2.0
"""A working agent responds within milliseconds, so a longer delay means that it is frozen."""
_WITH_PEERS_S = TIMEOUT_S + PEER_STATUS_TIMEOUT_S

T = TypeVar("T")
Progress = Callable[[str], None]
"""Callback that receives one line of text for each step of a long operation."""


class AgentError(HamgrError):
    """A command to the local agent got no answer, or was refused."""


class AgentDown(AgentError):
    """The agent is not running, or did not send a complete response."""


class AgentAccessDenied(AgentDown):
    """The user may not open the control socket. The agent may be running."""


class AgentRefused(AgentError):
    """The agent responded with an error, or in a format that this version cannot decode."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code
        """A value of `hamgr.control.ErrorCode`; empty if the response could not be decoded."""


class AgentConfiguration(msgspec.Struct, frozen=True):
    """The agent's response to a `configuration` request."""

    applied: ConfigRecord | None
    """The configuration stored in ZooKeeper; None if the agent has not read it yet."""
    own: ConfigRecord
    """The configuration that the agent is using."""
    refused: str
    """The reason why the agent rejected the applied configuration; empty if it accepted it."""


def stream(
    run_dir: Path, request: dict[str, Any], timeout_s: float | None = TIMEOUT_S
) -> Iterator[dict[str, Any]]:
    """Send a request and yield each response until the agent closes the connection.

    `timeout_s` limits the wait for each response; None waits indefinitely. Raises AgentDown if the
    connection fails, and AgentRefused if the agent responds with an error.
    """
    path = run_dir / SOCKET
    if not os.access(path, os.W_OK) and os.access(run_dir / STATUS_SOCKET, os.W_OK):
        path = run_dir / STATUS_SOCKET
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(timeout_s)
        try:
            sock.connect(str(path))
            sock.sendall(msgspec.json.encode(request) + b"\n")
            with sock.makefile("rb") as lines:
                for line in lines:
                    response = msgspec.json.decode(line, type=dict[str, Any])
                    if response.get("code") == ErrorCode.PERMISSION_DENIED:
                        raise AgentAccessDenied(response["error"])
                    if "error" in response:
                        raise AgentRefused(response["error"], response.get("code", ""))
                    yield response
        except FileNotFoundError:
            raise AgentDown(f"the agent is not running ({path} does not exist)") from None
        except ConnectionRefusedError:
            raise AgentDown(f"the agent has died (connection to {path} refused)") from None
        except PermissionError:
            raise AgentAccessDenied(
                f"permission denied for the agent's socket {path} (run the command as root; "
                f"members of the group {STATUS_GROUP} may read the status)"
            ) from None
        except TimeoutError:
            raise AgentDown(f"the agent did not respond within {timeout_s:g} s") from None
        except OSError as error:
            raise AgentDown(f"cannot connect to the agent: {error}") from None
        except msgspec.MsgspecError:
            raise AgentDown("the agent sent a truncated or invalid response") from None


def call(run_dir: Path, request: dict[str, Any], timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
    """Send a request and return the first response. Raises AgentDown or AgentRefused."""
    for response in stream(run_dir, request, timeout_s):
        return response
    raise AgentDown("the agent closed the connection without responding")


def run(run_dir: Path, request: dict[str, Any], progress: Progress, timeout_s: float) -> Any:
    """Run a long operation, report its progress, and return its result as decoded JSON.

    `timeout_s` limits the wait for each response. Raises AgentDown or AgentRefused.
    """
    for response in stream(run_dir, request, timeout_s):
        if "answer" in response:
            return response["answer"]
        progress(response["progress"])
    raise AgentDown("the agent closed the connection before the operation finished")


def decode(value: Any, expected: type[T]) -> T:
    """Convert part of a response to the expected type. Raises AgentRefused if it does not match."""
    try:
        return msgspec.convert(value, type=expected)
    except msgspec.ValidationError as error:
        raise AgentRefused(
            f"cannot decode the agent's response ({error}); the agent probably runs another "
            "version of hamgr. Restart it, in maintenance mode if groups must not move"
        ) from None


def status(run_dir: Path, *, peers: bool = False) -> AgentStatus:
    """Return the agent's state and its view of the cluster. Raises AgentDown or AgentRefused.

    With `peers`, the result includes the status of the other agents.
    """
    if peers:
        return decode_status(call(run_dir, {"do": "status", "peers": True}, _WITH_PEERS_S))
    return decode_status(call(run_dir, {"do": "status"}))


def decode_status(response: dict[str, Any]) -> AgentStatus:
    """Decode a response to `status`. Raises AgentRefused if it is invalid."""
    return decode(response.get("status"), AgentStatus)


def configuration(run_dir: Path) -> AgentConfiguration:
    """Return the applied configuration and the one in use. Raises AgentDown or AgentRefused."""
    return decode(call(run_dir, {"do": "configuration"}), AgentConfiguration)


def explain(run_dir: Path, group: GroupName, node: NodeName = "") -> Explanation:
    """Explain the placement of a group or, if `node` is given, why the group is not on that node.

    Raises AgentDown or AgentRefused.
    """
    response = call(run_dir, {"do": "explain", "group": group, "node": node})
    return decode(response.get("explanation"), Explanation)


def attributes(run_dir: Path, node: NodeName) -> tuple[Attribute, ...]:
    """Return the attributes of a node, or the cluster-wide attributes if `node` is empty.

    Raises AgentDown or AgentRefused.
    """
    response = call(run_dir, {"do": "attributes", "node": node})
    return decode(response.get("attributes"), tuple[Attribute, ...])


def set_attribute(
    run_dir: Path, node: NodeName, name: str, value: str | None, *, until_reboot: bool
) -> tuple[Attribute, ...]:
    """Set an attribute, or delete it if `value` is None, and return the node's attributes.

    Raises AgentDown or AgentRefused.
    """
    request = {
        "do": "attributes",
        "node": node,
        "name": name,
        "value": value,
        "reboot": until_reboot,
    }
    return decode(call(run_dir, request).get("attributes"), tuple[Attribute, ...])


def reload(run_dir: Path) -> tuple[str, ...]:
    """Make the agent reread its files, as SIGHUP does, and return its messages.

    Raises AgentDown or AgentRefused.
    """
    notes = decode(call(run_dir, {"do": "reload"}).get("reloaded", ()), tuple[ReloadNote, ...])
    return tuple(note.text for note in notes)
