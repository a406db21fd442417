"""Value types with their own syntax in the file: durations, commands, addresses and servers."""

import re
import shlex
from decimal import Decimal
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from typing import Annotated

from msgspec import Struct

from hamgr.model.types import MICROSECOND, MILLISECOND, SECOND

Scalar = str | int | float | bool
Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
"""An address with the length of its prefix."""
Network = IPv4Network | IPv6Network
Selector = Annotated[Network, "selector"]
"""The subnet that a rule matches. The annotation keeps `Selector | None` from being flattened."""
HostAddress = Annotated[Address, "host"]
"""The address of a router or a source address, which may be link-local."""
MacAddress = Annotated[str, "mac"]
"""A unicast Ethernet address in lower case, with colons."""
Preference = Annotated[int, "preference"]
"""A group's score for a node. The file can say "never", which is read as FORBIDDEN."""

ZOOKEEPER_PORT = 2181
LINK_NAME_MAX = 127
"""The length of an alternative name: ALTIFNAMSIZ (128) without the terminating null byte."""

_UNITS = {"us": MICROSECOND, "ms": MILLISECOND, "s": SECOND, "m": 60 * SECOND, "h": 3600 * SECOND}
_DAY = 24 * _UNITS["h"]
_SPAN = re.compile(r"(\d+(?:\.\d+)?)\s*([a-z]+)")
_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_HOST = re.compile(rf"(?=.{{1,253}}$){_LABEL}(?:\.{_LABEL})*")
"""A host name as defined by RFC 1123, section 2.1."""
_SHELL = {"|", "||", "&", "&&", ";", "<", ">", ">>", "2>&1"}


class TimeSpan(int):
    """A duration in nanoseconds, written with its unit: "100ms", "2s", "1m"."""

    UNITS = _UNITS
    LONGEST = _DAY
    TOO_LONG = "a day"

    @classmethod
    def parse(cls, value: object) -> "TimeSpan":
        """Parse a duration. Raises ValueError with a remedy if the value is invalid."""
        if not isinstance(value, str):
            raise ValueError(f'{value!r} has no unit; write a duration such as "100ms" or "2s"')
        match = _SPAN.fullmatch(value.strip())
        if match is None or match[2] not in cls.UNITS:
            raise ValueError(
                f'"{value}" is not a duration; write a number and a unit '
                f'({", ".join(cls.UNITS)}), such as "100ms" or "2s"'
            )
        nanoseconds = Decimal(match[1]) * cls.UNITS[match[2]]
        if nanoseconds > cls.LONGEST:
            raise ValueError(f'"{value}" is longer than {cls.TOO_LONG}; give a shorter duration')
        return cls(nanoseconds)

    def __str__(self) -> str:
        """Format the duration in the largest unit that gives an integer, or in milliseconds."""
        whole = [name for name, size in self.UNITS.items() if self % size == 0 and self >= size]
        if not self or whole and (whole[-1] != "us" or self < MILLISECOND):
            unit = whole[-1] if self else "s"
            return f"{int(self) // self.UNITS[unit]}{unit}"
        return f"{Decimal(int(self)) / MILLISECOND:f}ms"


class LongTimeSpan(TimeSpan):
    """A duration of up to a year, which may use the unit "d": "30d"."""

    UNITS = {**_UNITS, "d": _DAY}
    LONGEST = 366 * _DAY
    TOO_LONG = "a year"


class Plugs(dict[str, str]):
    """Maps node names to their plug on a fence device. The plug is "" if none is given."""

    @classmethod
    def parse(cls, value: object) -> "Plugs":
        """Parse a list of nodes or a table of node = plug. Raises ValueError with a remedy."""
        plugs = (
            dict.fromkeys(value, "")
            if isinstance(value, list) and all(isinstance(name, str) for name in value)
            else value
        )
        if not isinstance(plugs, dict) or not all(isinstance(plug, str) for plug in plugs.values()):
            raise ValueError(
                'must be a list of nodes, such as ["n1"], or a table with the plug of '
                'each node as a string, such as { n1 = "3", n2 = "4" }'
            )
        if any(not plug.isprintable() for plug in plugs.values()):
            raise ValueError(
                "a plug contains a control character; use the name that the device gives the plug"
            )
        return cls(plugs)


class LinkName(tuple[tuple[str, str], ...]):
    """The name of an interface, as pairs of node and name. The node "" stands for every node."""

    @classmethod
    def parse(cls, value: object) -> "LinkName":
        """Parse a name or a table of node = name. Raises ValueError with a remedy."""
        names = value if isinstance(value, dict) and value else {"": value}
        return cls((node, parse_link(name)) for node, name in sorted(names.items()))

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that are named. Empty if one name applies to all nodes."""
        return tuple(node for node, _ in self if node)

    def on(self, node: str) -> str | None:
        """Return the name on a node, or None if none is given."""
        return next((name for key, name in self if key in ("", node)), None)


class Command(tuple[str, ...]):
    """A program and its arguments, started without a shell."""

    @classmethod
    def parse(cls, value: object) -> "Command":
        """Parse a command string or a list of arguments. Raises ValueError with a remedy."""
        if isinstance(value, str):
            arguments = _split(value)
        elif isinstance(value, list) and all(isinstance(argument, str) for argument in value):
            arguments = value
        else:
            raise ValueError(
                "must be a command string or a list of strings, such as "
                '["/usr/local/lib/app/check", "--fast"]'
            )
        if not arguments or not arguments[0]:
            raise ValueError("is empty; give the absolute path of a program")
        if not arguments[0].startswith("/"):
            raise ValueError(
                f'"{arguments[0]}" is not an absolute path; commands are not looked up in PATH, '
                "so write a path that begins with /"
            )
        if any("\0" in argument for argument in arguments):
            raise ValueError("contains a null byte, which a command cannot contain; remove it")
        return cls(arguments)


class ZooKeeperAddress(Struct, frozen=True):
    """The client address of one ZooKeeper server."""

    host: str
    port: int = ZOOKEEPER_PORT

    @classmethod
    def parse(cls, value: object) -> "ZooKeeperAddress":
        """Parse "host:port", "host" or "[IPv6]:port". Raises ValueError with a remedy."""
        if not isinstance(value, str):
            raise ValueError(f'{value!r} is not a server address; write it as "host:port"')
        server, slash, chroot = value.partition("/")
        if slash:
            raise ValueError(
                f'"{value}" contains a chroot; write "{server}" here, and chroot = "/{chroot}" '
                "in [zookeeper]"
            )
        bracketed = re.fullmatch(r"\[([^\]]*)\](?::(.*))?", value)
        host, port = bracketed.groups() if bracketed else _host_and_port(value)
        number = ZOOKEEPER_PORT if port is None else _port(value, port)
        if not is_ip_address(host) and (bracketed or not _HOST.fullmatch(host)):
            raise ValueError(
                f'"{value}" is not a server address; write it as "10.0.0.11:2181", '
                '"zk1.example.com:2181" or "[2001:db8::11]:2181"'
            )
        # The usual spelling of an address can be compared with the addresses of the nodes.
        return cls(host=str(ip_address(host)) if is_ip_address(host) else host, port=number)

    def __str__(self) -> str:
        """Format the address as kazoo and the ZooKeeper tools expect it."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(value: object) -> Address:
    """Parse a node's unicast IP address. Raises ValueError with a remedy."""
    try:
        address = ip_address(value if isinstance(value, str) else "")
    except ValueError:
        raise ValueError(
            f"{_quoted(value)} is not an IP address; write one without a prefix "
            'length, such as "10.0.0.11" (host names are not accepted, so that failover '
            "does not depend on DNS)"
        ) from None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        raise ValueError(
            f'"{address}" is an IPv4-mapped IPv6 address; write "{address.ipv4_mapped}"'
        )
    if address.is_multicast or _names_no_host(address):
        raise ValueError(
            f'"{address}" is not a unicast host address; write the address that this node '
            "has on the heartbeat network"
        )
    if address.is_link_local and address.version == 6:
        raise ValueError(
            f'"{address}" is a link-local address, which is ambiguous without an '
            "interface; use a global or unique local address"
        )
    return address


def parse_interface(value: object) -> Interface:
    """Parse a VIP with its prefix length. Raises ValueError with a remedy."""
    text = value if isinstance(value, str) else ""
    try:
        address = ip_interface(text)
    except ValueError:
        raise ValueError(
            f"{_quoted(value)} is not an address with a prefix length; write it as "
            '"10.0.0.100/24" or "2001:db8::100/64"'
        ) from None
    if "/" not in text:
        raise ValueError(
            f'"{value}" has no prefix length; add that of the subnet, such as "{value}/24"'
        )
    if isinstance(address, IPv6Interface) and address.scope_id:
        unscoped = text.replace(f"%{address.scope_id}", "")
        raise ValueError(
            f'"{value}" names an interface in the address; write it as '
            f'{{ address = "{unscoped}", interface = "{address.scope_id}" }}'
        )
    if address.ip.is_multicast or address.ip.is_loopback or _names_no_host(address.ip):
        raise ValueError(f'"{value}" cannot be used as a VIP; write a unicast address')
    if address.network.prefixlen == 0:
        raise ValueError(
            f'"{value}" has prefix length 0; use that of the subnet, such as '
            f'"{address.ip}/{24 if address.version == 4 else 64}"'
        )
    return address


def parse_network(value: object) -> Network:
    """Parse a subnet, or a single address. Raises ValueError with a remedy."""
    try:
        return ip_network(value if isinstance(value, str) and "%" not in value else "")
    except ValueError:
        raise ValueError(
            f"{_quoted(value)} is not a subnet; write one without host bits, such as "
            '"10.1.0.0/16", or "0.0.0.0/0" or "::/0" for all addresses'
        ) from None


def parse_host(value: object) -> Address:
    """Parse the address of a host, which may be link-local. Raises ValueError with a remedy."""
    try:
        address = ip_address(value if isinstance(value, str) and "%" not in value else "")
    except ValueError:
        address = None
    if address is None or address.is_multicast or _names_no_host(address):
        raise ValueError(
            f"{_quoted(value)} is not the address of a host; write one without a prefix length, "
            'such as "10.0.0.1"'
        )
    return address


def parse_mac(value: object) -> str:
    """Parse a unicast MAC address. Raises ValueError with a remedy."""
    text = value.lower() if isinstance(value, str) else ""
    is_valid = re.fullmatch(r"[0-9a-f][02468ace](:[0-9a-f]{2}){5}", text) and text.strip("0:")
    if not is_valid:
        raise ValueError(
            f"{_quoted(value)} is not a unicast MAC address; write an unused one, such as "
            '"02:00:5e:00:01:33"'
        )
    return text


def parse_link(value: object) -> str:
    """Parse the name of a network interface. Raises ValueError with a remedy."""
    name = value if isinstance(value, str) else ""
    if not 1 <= len(name) <= LINK_NAME_MAX or re.search(r"[\s/:]", name) or name in (".", ".."):
        raise ValueError(
            f"{_quoted(value)} is not the name of an interface; write one as "
            '`ip link` shows it, such as "eth0"'
        )
    return name


def _split(text: str) -> list[str]:
    try:
        arguments = shlex.split(text)
    except ValueError:
        raise ValueError(
            f"has a quote that is not closed: {text}; close it, or write the "
            "command as a list of strings"
        ) from None
    if _SHELL.intersection(arguments):
        raise ValueError(
            f"uses shell syntax, but commands run without a shell: {text}; put it in a "
            'script, or write ["/bin/sh", "-c", "..."]'
        )
    return arguments


def _host_and_port(text: str) -> tuple[str, str | None]:
    if is_ip_address(text):
        return text, None
    host, colon, port = text.rpartition(":")
    return (host, port) if colon else (text, None)


def _port(text: str, port: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 1 <= int(port) <= 65535:
        raise ValueError(
            f'"{text}" has an invalid port; use a number from 1 to 65535 '
            f"(ZooKeeper's default is {ZOOKEEPER_PORT})"
        )
    return int(port)


def is_ip_address(text: str) -> bool:
    """Return whether the text is an IPv4 or IPv6 address, without a prefix length."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _names_no_host(address: Address) -> bool:
    """Return whether the address is reserved (RFC 1122, 3.2.1.3; RFC 1112, section 4)."""
    return (
        address.is_unspecified
        or address.version == 4
        and (address.packed[0] == 0 or address.packed[0] >= 240)
    )


def _quoted(value: object) -> str:
    return f'"{value}"' if isinstance(value, str) else repr(value)
