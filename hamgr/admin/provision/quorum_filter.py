"""The program of hamgr-zookeeper-filter.service, which loads the result of `filter_rules`.

The unit runs every minute. Importing and parsing the configuration would take most of that run, so
the result is kept in memory while its inputs are unchanged. Every run loads it into the kernel.
"""

import json
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from hamgr import programs
from hamgr.admin.provision import port_routing
from hamgr.programs import Unlimited

CACHE = Path("/run/hamgr-zookeeper-filter/rules.json")
MAX_AGE_S = 3600
"""Limits the effect of a change that the inputs do not show, such as one in a directory service."""
_ZOO_CFG = "/etc/hamgr/zookeeper/zoo.cfg"
INPUT_FILES = ("/etc/hamgr/hamgr.toml", _ZOO_CFG, "/run/hamgr-apps.toml", "/etc/passwd", __file__)
INPUT_COMMANDS = (
    (
        "systemctl",
        "show",
        "--property=User,UnitFileState,ActiveState,Job",
        "hamgr-zookeeper.service",
    ),
    ("ip", "route", "show", "table", "all"),
)


class FilterRules(NamedTuple):
    """What the unit loads."""

    script: str
    """The input for nft, or "" if the node neither needs nor has that program."""
    ports: list[int]
    admitted: list[str]
    """The addresses that may connect to the private `ports`."""
    confined_users: Sequence[int] = ()
    """The IDs that may not use a cloud's metadata service."""
    local_ports: Sequence[int] = ()
    """Those of `ports` that the other nodes reach only through TLS."""


def current_rules(state_dir: Path) -> FilterRules:
    """Return the rules for the present configuration. Raises OSError or ValueError."""
    # The inputs are examined first, so that a change during this run invalidates its result.
    inputs = _inputs(state_dir)
    with suppress(OSError, ValueError, KeyError):
        return FilterRules(*json.loads(CACHE.read_bytes())[inputs])
    from hamgr.admin.provision import filter_rules

    rules = FilterRules(*filter_rules.derive_rules(state_dir))
    with suppress(OSError):  # A partial file is invalid JSON, so the next run ignores it.
        CACHE.write_text(json.dumps({inputs: rules}))
    return rules


def _inputs(state_dir: Path) -> str:
    """Return a text that changes with everything from which the rules are derived."""
    values: list[object] = [time.monotonic() // MAX_AGE_S]
    for path in (*INPUT_FILES, state_dir / "configuration.json"):
        with suppress(FileNotFoundError):
            status = os.stat(path)
            values.append((path, status.st_ino, status.st_size, status.st_ctime_ns))
    for command in INPUT_COMMANDS:
        result = programs.attempt(command, limit_s=Unlimited.LIMITED_ELSEWHERE)
        values.append(result.stdout)
    return repr(values)


def main(state_dir: Path) -> None:
    """Replace the filter in one transaction. On failure, keep the old one and exit with 1."""
    try:
        rules = current_rules(state_dir)
        if rules.script:
            programs.run(
                ["nft", "--file", "-"], limit_s=Unlimited.LIMITED_ELSEWHERE, input=rules.script
            ).check()
            admitted = set(map(ip_address, rules.admitted))
            port_routing.restrict(
                set(rules.ports), admitted, rules.confined_users, rules.local_ports
            )
    except (OSError, ValueError, programs.ProgramError) as error:
        cause = error.cause if isinstance(error, programs.ProgramError) else error
        sys.exit(
            f"cannot restrict the quorum ports and private ports to the nodes: {cause}; check "
            f"that nftables is installed and that {_ZOO_CFG} names the servers by IP address"
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
