"""Routing rules that keep the private ports closed while a firewall has deleted the packet filter.

The kernel accepts no connection whose answer it cannot route, and `nft flush ruleset` does not
affect routing. The rules do not replace the filter, because an earlier rule of the administrator
can route the answer. Source: ip-rule(8).
"""

import json
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Any

from hamgr import programs
from hamgr.programs import Unlimited

# The priorities. An admitted address skips to `_END`, so that all other rules still apply.
_OWN_ADDRESSES = 87
_LOCAL_ONLY = 88
_METADATA = 89
_ADMIT = 90
_PROHIBIT = 91
_END = 92

_METADATA_SERVICE = {4: "169.254.169.254", 6: "fd00:ec2::254"}
"""These give out the keys of the backups, for which a moment without the filter would suffice."""
_SETTINGS = Path("/proc/sys/net")


def restrict(
    ports: Collection[int],
    admitted: Collection[IPv4Address | IPv6Address],
    confined_users: Collection[int] = (),
    local_ports: Collection[int] = (),
) -> None:
    """Let these TCP ports answer only the admitted addresses, and this machine's own.

    Those among them in `local_ports` answer only this machine.
    The IDs in `confined_users` cannot reach the usual metadata service.
    Replaces the rules of an earlier call. Raises OSError, ValueError or ProgramError.
    """
    _reserve(ports)
    for version in (4, 6) if (_SETTINGS / "ipv6").exists() else (4,):
        addresses = [str(each) for each in admitted if each.version == version]
        addresses.append("127.0.0.1" if version == 4 else "::1")
        # In this order, a failure or an interruption never leaves a node without its admission.
        wanted = [
            *([_rule(_END)] if ports else ()),
            *(_rule(_ADMIT, address) for address in addresses if ports),
            *(_rule(_PROHIBIT, port) for port in ports),
            *(_metadata_rule(version, user) for user in confined_users),
            # Look up the table `local` here, because a VRF moves the kernel's own rule for it
            # behind the prohibition, which would then refuse this machine's connections too.
            *(_rule(_OWN_ADDRESSES, port) for port in local_ports),
            *(_rule(_LOCAL_ONLY, port) for port in local_ports),
        ]
        present = _present(version, _listed(version))
        commands = [f"rule add {rule}\n" for rule in wanted if rule not in present]
        commands += (f"rule delete {rule}\n" for rule in present if rule not in wanted)
        if commands:
            batch = ["ip", f"-{version}", "-batch", "-"]
            programs.run(
                batch, limit_s=Unlimited.LIMITED_ELSEWHERE, input="".join(commands)
            ).check()


def _rule(priority: int, value: object = None) -> str:
    selection = {
        _ADMIT: f"to {value} goto {_END}",
        _PROHIBIT: f"ipproto 6 sport {value} prohibit",
        _LOCAL_ONLY: f"ipproto 6 sport {value} prohibit",
        _OWN_ADDRESSES: f"ipproto 6 sport {value} lookup local",
        _END: "nop",
        _METADATA: f"{value} ipproto 6 dport 80 prohibit",
    }
    # systemd-networkd deletes the rules of every other protocol when it configures a link.
    return f"priority {priority} protocol kernel iif lo {selection[priority]}"


def _metadata_rule(version: int, user: int) -> str:
    return _rule(_METADATA, f"to {_METADATA_SERVICE[version]} uidrange {user}-{user}")


def _listed(version: int) -> list[dict[str, Any]]:
    command = ["ip", f"-{version}", "-json", "-details", "rule", "show"]
    return [*json.loads(programs.run(command, limit_s=Unlimited.LIMITED_ELSEWHERE).stdout or "[]")]


def _present(version: int, rules: list[dict[str, Any]]) -> list[str]:
    """Return hamgr's rules in the order in which they can be deleted."""
    return [
        _metadata_rule(version, rule["uid_start"])
        if priority == _METADATA
        else _rule(priority, rule.get("dst") or rule.get("sport"))
        for priority in (_PROHIBIT, _ADMIT, _END, _METADATA, _LOCAL_ONLY, _OWN_ADDRESSES)
        for rule in rules
        if (rule["priority"], rule.get("protocol"), rule.get("iif")) == (priority, "kernel", "lo")
    ]


def _reserve(ports: Collection[int]) -> None:
    """Keep the kernel from using the ports for outgoing connections, which the rules would fail."""
    with suppress(OSError):  # Some containers cannot change the setting.
        first, last = map(int, (_SETTINGS / "ipv4/ip_local_port_range").read_text().split())
        if ephemeral := [str(port) for port in ports if first <= port <= last]:
            reserved = _SETTINGS / "ipv4/ip_local_reserved_ports"
            reserved.write_text(",".join((*reserved.read_text().split(), *ephemeral)))
