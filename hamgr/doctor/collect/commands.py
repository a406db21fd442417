"""Whether the commands of services can be run on this node."""

import os
from collections.abc import Iterator, Mapping

from hamgr.config.schema import COMMANDS, Service
from hamgr.doctor.facts import HookCommands, OwnCommands
from hamgr.drivers.registry import Key

LINE_MAX = 256
"""Bytes of a script's first line that the kernel reads (execve(2))."""


def hook_commands(services: Mapping[Key, Service]) -> HookCommands:
    """Look for each program that a service of one's own commands names."""
    return HookCommands(
        services=tuple(
            OwnCommands(
                group=group,
                service=name,
                faults={
                    key: reason
                    for key, program in _programs(service)
                    if (reason := _fault(program))
                },
            )
            for (group, name), service in services.items()
            if service.driver == "hook"
        )
    )


def _programs(service: Service) -> Iterator[tuple[str, str]]:
    for key in COMMANDS:
        if command := getattr(service, key):
            yield key, command[0]
    if service.monitor is not None and service.monitor.command:
        yield "monitor.command", service.monitor.command[0]


def _fault(program: str) -> str:
    """Say why a program cannot be run, or nothing. Its path is a full one."""
    if not os.path.isfile(program):
        return f"{program} is not there"
    if not os.access(program, os.X_OK):
        return f"{program} may not be executed"
    with open(program, "rb") as file:
        first = file.readline(LINE_MAX)
    interpreter = first[2:].split()[:1] if first.startswith(b"#!") else []
    if interpreter and not os.path.exists(interpreter[0]):
        return f"{program} is for {interpreter[0].decode(errors='replace')}, which is not there"
    return ""
