"""A fake agent that controls a real deadman according to commands on standard input.

Usage: feeder.py RUN_DIR GROUP=ADDRESS/PREFIX@INTERFACE...

Each input line is a JSON list of a command and its arguments, and is answered by one line of JSON.
Events and deadman exits are reported on separate lines. The tests cannot use a real agent, because
it needs a cluster to obtain a lease.
"""

import asyncio
import ipaddress
import json
import os
import socket
import struct
import sys
import time
from pathlib import Path
from typing import Any

from hamgr.adapters.deadman import DeadmanProcess, KillRule
from hamgr.adapters.runtime.lock import RunLock


def emit(**fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def deletion(cidr: str, interface: str) -> bytes:
    """Return an RTM_DELADDR request that asks for an acknowledgement, as pyroute2 does."""
    address = ipaddress.ip_interface(cidr)
    raw = address.ip.packed
    # IFA_ADDRESS and IFA_LOCAL. Without the former, any prefix length would match.
    attributes = b"".join(struct.pack("=HH", 4 + len(raw), kind) + raw for kind in (1, 2))
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    body = (
        struct.pack(
            "=BBBBI", family, address.network.prefixlen, 0, 0, socket.if_nametoindex(interface)
        )
        + attributes
    )
    return struct.pack("=IHHII", 16 + len(body), 21, 0x5, 7, 0) + body


class Feeder:
    def __init__(self, deadman: DeadmanProcess, kill_rules: dict[str, KillRule]) -> None:
        self.deadman, self.kill_rules = deadman, kill_rules
        self.closing = asyncio.Event()
        self._commands = open(0, "rb", buffering=0, closefd=False)  # noqa: SIM115

    def execute(self, command: str, *arguments: Any) -> Any:
        deadman = self.deadman
        if command == "deadline":
            ahead_ms, confirm = arguments
            deadline = time.monotonic_ns() + int(ahead_ms * 1e6)
            deadman.set_deadline(deadline, 5, confirm)
            return deadline
        if command == "deadline_zero":
            return deadman.set_deadline(0, 6, any(arguments))
        if command == "kill_rule":
            group, after_ms, control_group = arguments
            self.kill_rules[group] = KillRule(int(after_ms * 1e6), (control_group,))
            return None
        if command == "facts":
            facts = deadman.facts
            return {name: getattr(facts, name) for name in facts.__struct_fields__}
        if command == "deadlines":
            for serial in range(arguments[0]):
                deadman.set_deadline(time.monotonic_ns() + 10**11, serial, False)
            return None
        if command == "block_loop":
            time.sleep(arguments[0])
            return None
        if command == "confirm_and_block_loop":
            for serial in (1, 2):
                deadman.set_deadline(time.monotonic_ns() + 10**11, serial, True)
            time.sleep(arguments[0])
            return None
        if command == "close":
            self.closing.set()
            return None
        return getattr(deadman, command)(*arguments)

    def read_command(self) -> None:
        line = self._commands.readline()
        if not line:
            self.closing.set()
            return
        emit(answer=self.execute(*json.loads(line)))


async def main() -> None:
    run_dir, *groups = sys.argv[1:]
    lock = RunLock(Path(run_dir))
    lock.take()
    old = lock.stop_previous_deadman()
    vips: dict[str, list[tuple[str, str]]] = {}
    for text in groups:
        name, _, location = text.partition("=")
        cidr, _, interface = location.partition("@")
        vips.setdefault(name, []).append((cidr, interface))
    kill_rules: dict[str, KillRule] = {}
    deadman = DeadmanProcess(
        list(vips),
        lambda event: emit(event=repr(event)),
        run_dir=lock.path.parent,
        lock_fd=lock.fileno(),
        on_death=lambda reason: emit(death=reason),
        kill_rule=lambda group: kill_rules.get(group, KillRule()),
    )
    for name, addresses in vips.items():
        deadman.load(name, tuple(deletion(*address) for address in addresses))
    await deadman.start()
    feeder = Feeder(deadman, kill_rules)
    asyncio.get_running_loop().add_reader(0, feeder.read_command)
    emit(ready=os.getpid(), deadman=deadman.facts.process, old=old)
    await feeder.closing.wait()
    await deadman.close()
    emit(closed=deadman.facts.last_act)


if __name__ == "__main__":
    asyncio.run(main())
