"""ZooKeeper's four-letter commands. Unlike the package `zookeeper`, this does not load kazoo."""

import re
import socket
import ssl
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from ipaddress import ip_address

from msgspec import Struct

from hamgr.options.secrets import expiry_notice
from hamgr.options.values import ZooKeeperAddress as Address
from hamgr.options.values import is_ip_address

ANSWER_MAX = 1 << 20
FORBIDDEN = b"is not executed because it is not in the whitelist"
NOT_SERVING = b"not currently serving requests"
"""Part of the answer that a server outside a quorum gives to every command except ruok."""


class ClosedError(OSError):
    """The server completed the TLS handshake and then closed the connection without an answer."""


def parsed(answer: str) -> dict[str, str]:
    """Parse an answer into keys and values. mntr separates them by tab, conf by =, srvr by :."""
    found = {}
    for line in answer.splitlines():
        for separator in ("\t", "=", ": "):
            key, matched, value = line.partition(separator)
            if matched:
                found[key.strip()] = value.strip()
                break
    return found


def pending_after(fields: Mapping[str, str]) -> str:
    """Return the last transaction in an answer to `srvr` if requests are outstanding, or ""."""
    outstanding = fields.get("Outstanding", "")
    return fields.get("Zxid", "") if outstanding.isdecimal() and int(outstanding) else ""


class Membership(Struct, frozen=True):
    """The voting members of an ensemble, as one server knows them."""

    own_id: int = 0
    hosts: dict[int, str] = {}
    """The host of each member, by ID. A standalone server has none."""
    version: int = 0
    """The transaction that last changed the members; 0 without dynamic reconfiguration."""


def membership(answer: bytes) -> Membership | None:
    """Parse the answer to `conf`. Return None if the server is not serving."""
    text = answer.decode(errors="replace")
    own = re.search(r"^serverId=(\d{1,9})$", text, re.M)
    version = re.search(r"^version=([0-9a-f]{1,16})$", text, re.M)
    members = re.findall(r"^server\.(\d{1,9})=\[?([^]\s]+)\]?:\d+:\d+:participant", text, re.M)
    # Java does not abbreviate IPv6 addresses.
    hosts = {int(n): str(ip_address(host)) if is_ip_address(host) else host for n, host in members}
    return Membership(int(own[1]), hosts, int(version[1], 16) if version else 0) if own else None


def query(
    tls: ssl.SSLContext | None, address: Address, command: str, within_s: float
) -> tuple[bytes, str]:
    """Send a four-letter command. Return the answer and the notice for an expiring certificate.

    The answer is empty after a timeout. Raises OSError if the connection fails, ssl.SSLError if a
    certificate is rejected, and ClosedError if the server has probably rejected this node's.
    """
    with socket.create_connection((address.host, address.port), timeout=within_s) as sock:
        if tls is None:
            return _exchange(sock, command, within_s), ""
        with tls.wrap_socket(sock, server_hostname=address.host) as encrypted:
            not_after = str((encrypted.getpeercert() or {})["notAfter"])
            end = datetime.fromtimestamp(ssl.cert_time_to_seconds(not_after), UTC)
            return _exchange(encrypted, command, within_s), expiry_notice(end, datetime.now(UTC))


def _exchange(sock: socket.socket, command: str, within_s: float) -> bytes:
    answer = b""
    until = time.monotonic() + 2 * within_s
    try:
        sock.sendall(command.encode())
        while len(answer) < ANSWER_MAX and time.monotonic() < until and (chunk := sock.recv(65536)):
            answer += chunk
    except TimeoutError:
        return answer  # The server accepted the connection but sent nothing more.
    except OSError as error:
        if not isinstance(sock, ssl.SSLSocket) or answer:
            return answer
        # With TLS 1.3, a rejected client certificate is reported only at the first read.
        if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
            raise
        raise ClosedError from error
    return answer
