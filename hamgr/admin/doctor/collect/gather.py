"""Collection of all facts. Each is collected separately, so one failure affects no other."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from hamgr.admin.doctor.collect import (
    fencing,
    machine,
    network,
    services,
    watchdog,
    zookeeper,
)
from hamgr.admin.doctor.collect.kept_files import kept_files
from hamgr.admin.doctor.facts import ConfigFile, Facts, KeyFile, LocalNode, Missing
from hamgr.config.keys import read_keys
from hamgr.config.load import (
    IdentityError,
    ParseResult,
    digest,
    host_names,
    identify_node,
    local_node_addresses,
    read,
)
from hamgr.control import AgentStatus
from hamgr.model.codec import fingerprint
from hamgr.options.secrets import SecretFileError
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs

STATE_DIR = "/var/lib/hamgr"
T = TypeVar("T")


def collect_facts(path: Path, agent: AgentStatus | Missing) -> Facts:
    """Return all facts about this node, given the agent's status or the reason for its absence."""
    reading = read(path)
    here: LocalNode | Missing = Missing("only root can read the keys; run this as root")
    if reading.config is None or not _is_forbidden(reading.config.cluster.key_file):
        reading = read(path, files=True, agent=False)
        here = _here(path, reading, agent)
    file = ConfigFile(
        path=str(path),
        faults=tuple(fault.located("").lstrip(": ") for fault in reading.errors),
        warnings=tuple(item.located("").lstrip(": ") for item in reading.warnings),
    )
    state_dir = STATE_DIR if isinstance(agent, Missing) else agent.process.state_dir
    return Facts(
        config=file,
        here=here,
        agent=agent,
        status=agent
        if isinstance(agent, Missing)
        else build_status(StatusInputs.from_agent(agent)),
        key=_with(here, lambda there: _key(there.config.cluster.key_file)),
        network=_with(here, network.network),
        ensemble=_with(here, lambda there: zookeeper.ensemble(there.config)),
        clock=_had(machine.clock),
        managers=_had(machine.managers),
        platform=_had(machine.platform),
        units=_had(machine.units, matters=False),
        drivers=_with(here, lambda there: services.check_services(there.config, there.node)),
        fence_devices=_with(here, lambda there: fencing.fence_devices(there.config)),
        home=agent
        if isinstance(agent, Missing)
        else _had(lambda: machine.home(agent.process.pid), matters=False),
        disk=_had(lambda: machine.disk(state_dir), matters=not isinstance(agent, Missing)),
        watchdog=_with(here, lambda there: watchdog.watchdog(there.config.watchdog, agent)),
        kept_files=_with(here, lambda there: kept_files(there.config)),
    )


def _is_forbidden(file: str) -> bool:
    return os.path.exists(file) and not os.access(file, os.R_OK)


def _here(path: Path, reading: ParseResult, agent: AgentStatus | Missing) -> LocalNode | Missing:
    config = reading.config
    if config is None:
        return Missing(f"{path} is invalid")
    if not isinstance(agent, Missing):
        if agent.node not in config.node:
            return Missing(f"{path} does not define the local agent's node, {agent.node}")
        return LocalNode(node=agent.node, config=config, digest=digest(config))
    try:
        return LocalNode(
            config=config,
            digest=digest(config),
            node=identify_node(
                config, os.environ.get("HAMGR_NODE"), host_names(), local_node_addresses(config)
            ),
        )
    except IdentityError as error:
        return Missing(str(error))


def _key(path: str) -> KeyFile:
    try:
        return KeyFile(path=path, keys=tuple(map(fingerprint, read_keys(path))))
    except SecretFileError as error:
        return KeyFile(path=path, fault=str(error))


def _with(here: LocalNode | Missing, look: Callable[[LocalNode], T]) -> T | Missing:
    """Call a collector that needs the configuration, or pass on the reason why it is missing."""
    return here if isinstance(here, Missing) else _had(lambda: look(here))


def _had(look: Callable[[], T], *, matters: bool = True) -> T | Missing:
    try:
        return look()
    except OSError as error:
        return Missing(error.strerror or str(error), matters=matters)
