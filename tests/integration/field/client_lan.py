"""A client network for a lab, on which no heartbeats run, and a client that checks reachability."""

import ctypes
import json
import socket
import subprocess
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from tests.lab.lab import Lab
from tests.lab.netns import NETNS
from tests.lab.spec import CLIENT, SWITCH, namespace

CLIENT_ADDRESS = "192.0.2.250"
_CLONE_NEWNET = 0x40000000
_CLOSED_PORT = 9


def ip(space: str, *commands: str) -> str:
    """Run ip(8) commands in a namespace, ignoring those that fail. Returns their JSON output."""
    argv = ["ip", "-n", space, "-json", "-force", "-batch", "-"]
    script = "\n".join(commands) + "\n"
    return subprocess.run(argv, input=script, capture_output=True, text=True, check=False).stdout


def sysctl(space: str, *settings: str) -> None:
    """Set sysctls in a namespace, ignoring those that do not exist."""
    argv = ["nsenter", f"--net={NETNS / space}", "sysctl", "-qew", *settings]
    subprocess.run(argv, capture_output=True, check=False)


def own_addresses(node: str) -> tuple[str, str]:
    """Return the commands that give a node its IPv4 and IPv6 address on lan0."""
    return (
        f"addr add 192.0.2.1{node[1:]}/24 dev lan0",
        f"addr add 2001:db8:9::1{node[1:]}/64 dev lan0 nodad",
    )


class ClientLan:
    """The interface lan0 of every host, on a bridge of its own."""

    def __init__(self, lab: Lab, in_client: ThreadPoolExecutor) -> None:
        self.lab, self._in_client = lab, in_client
        self._ports = 5000

    def space(self, host: str) -> str:
        return namespace(self.lab.spec.name, host)

    def ip(self, host: str, *commands: str) -> str:
        return ip(self.space(host), *commands)

    def plug_in(self, host: str) -> None:
        """Replace a host's lan0 with a new one that is down."""
        # With equal indexes at both ends, the kernel can delay carrier changes.
        self._ports += 1
        self.ip(
            SWITCH,
            f"link del {host}-lan",
            f"link add {host}-lan index {self._ports} type veth peer name lan0 "
            f"netns {self.space(host)}",
            f"link set {host}-lan master br9 addrgenmode none up",
        )

    def set_carrier(self, host: str, *, up: bool) -> None:
        self.ip(SWITCH, f"link set {host}-lan {'up' if up else 'down'}")

    def nodes_with(self, address: str) -> list[str]:
        """Return the nodes that have an address on any interface."""
        nodes = self.lab.spec.members
        return [node for node in nodes if f'"{address}"' in self.ip(node, "addr show")]

    def show(self, host: str, command: str) -> list[dict[str, Any]]:
        entries: list[dict[str, Any]] = json.loads(self.ip(host, command))
        return entries

    def unreachable(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses from which the client gets no answer."""
        wanted = list(addresses)
        answers = self._in_client.map(_answers, wanted)
        return [address for address, ok in zip(wanted, answers, strict=True) if not ok]


@contextmanager
def client_lan(lab: Lab) -> Iterator[ClientLan]:
    """Connect all hosts of a lab to a new network. Each gets an address in both IP versions."""
    client = namespace(lab.spec.name, CLIENT)
    with ThreadPoolExecutor(4, initializer=_enter, initargs=(client,)) as in_client:
        lan = ClientLan(lab, in_client)
        lan.ip(SWITCH, "link add br9 up type bridge forward_delay 0 mcast_snooping 0")
        for host in lab.spec.hosts:
            sysctl(lan.space(host), "net.ipv6.conf.default.accept_dad=0")
            lan.plug_in(host)
        for node in lab.spec.members:
            lan.ip(node, "link set lan0 up", *own_addresses(node))
        lan.ip(
            CLIENT,
            "link set lan0 up",
            f"addr add {CLIENT_ADDRESS}/24 dev lan0",
            "addr add 2001:db8:9::250/64 dev lan0 nodad",
        )
        yield lan


def apply_groups(lab: Lab, groups: str, node: str = "n1") -> subprocess.CompletedProcess[str]:
    """Run `hamgr config apply` with these group tables in place of the current ones."""
    file = lab.nodes[node].configuration
    file.write_text(file.read_text().partition("[group.")[0] + groups)
    return lab.hamgr(
        node, "config", "apply", "--yes", "--overwrite", "--allow-removal", "--no-rollback"
    )


def _enter(space: str) -> None:
    with (NETNS / space).open() as file:
        assert ctypes.CDLL(None).setns(file.fileno(), _CLONE_NEWNET) == 0


def _answers(address: str) -> bool:
    try:
        socket.create_connection((address, _CLOSED_PORT), timeout=0.3).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True
