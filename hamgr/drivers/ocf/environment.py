"""Builds the environment that Pacemaker's executor would give an OCF resource agent.

Sources: Pacemaker Administration, "Environment Variables" and "Clone Notifications"; Pacemaker's
services_linux.c; the transition graphs of crm_simulate 2.1.5; and ocf-shellfuncs, ocf-directories
and ocf-binaries of resource-agents. Durations are passed in milliseconds.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from hamgr.drivers.ocf.agent import OCF_ROOT, ResourceAgent
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import MILLISECOND, Duration, NodeName

FEATURE_SET = "3.16.1"
"""The crm_feature_set of Pacemaker 2.1.5. Resource agents use it to choose between old and new
spellings of command options.
"""
REASON_PREFIX = "ocf-exit-reason:"
"""Prefix of the line in which a resource agent explains a failure (ocf_exit_reason)."""
RSCTMP = "/run/resource-agents"
"""Directory for the state files of resource agents, which must not survive a reboot."""
EMPTY_LIST = " "
"""Pacemaker's representation of an empty list. Resource agents compare against it."""
SHIM_SOCKET = "HAMGR_SHIM_SOCKET"
_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
_POST_OPERATIONS = {
    "start": "running",
    "stop": "stopped",
    "promote": "promoted",
    "demote": "demoted",
}
"""Maps each action to the notify_key_operation of its post-notification."""


class OcfPaths(NamedTuple):
    """The node name and paths that are the same for all resource agents on a node."""

    node: NodeName
    commands: Path
    """HA_SBIN_DIR, the directory of the emulated Pacemaker commands."""
    socket: Path
    root: Path = OCF_ROOT


class AgentCall(NamedTuple):
    """One invocation of a resource agent."""

    agent: ResourceAgent
    instance: str
    action: str
    """The OCF action: start, stop, promote, demote, monitor or notify."""
    timeout: Duration
    interval: Duration = 0
    """0 for a non-recurring action. A monitor with interval 0 is a probe."""
    notify: tuple[str, str] = ("", "")
    """For notify: the phase ("pre" or "post") and the action that is announced."""
    subject: NodeName = ""
    """For notify: the node on which the action takes place, or "" for the local node."""


def environment(
    call: AgentCall, paths: OcfPaths, topology: ClusterTopology, locations: ServiceLocations
) -> dict[str, str]:
    """Return all environment variables for a call."""
    variables = {
        **_standard(call, paths),
        **{f"OCF_RESKEY_{name}": value for name, value in call.agent.parameters.items()},
        "OCF_RESKEY_crm_feature_set": FEATURE_SET,
        **{
            f"OCF_RESKEY_CRM_meta_{name}": value
            for name, value in _meta(call, paths.node, topology, locations)
        },
    }
    if call.action == "monitor" and call.agent.check_level:
        variables["OCF_CHECK_LEVEL"] = variables["OCF_RESKEY_OCF_CHECK_LEVEL"] = str(
            call.agent.check_level
        )
    return {name: value.replace("\0", "") for name, value in variables.items()}


def _standard(call: AgentCall, paths: OcfPaths) -> Mapping[str, str]:
    """Return the variables that do not depend on parameters or on the cluster state.

    The emulated commands are in both HA_SBIN_DIR and PATH, because agents use either. Without a log
    facility or file, agents log to stderr, where hamgr captures the messages. HA_DATEFMT suppresses
    their timestamps, because hamgr's log has its own.
    """
    return {
        "PATH": ":".join((str(paths.commands), *_PATH)),
        "OCF_ROOT": str(paths.root),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_INSTANCE": call.instance,
        "OCF_RESOURCE_TYPE": call.agent.type,
        "OCF_RESOURCE_PROVIDER": call.agent.provider,
        "OCF_EXIT_REASON_PREFIX": REASON_PREFIX,
        "HA_SBIN_DIR": str(paths.commands),
        "HA_RSCTMP": RSCTMP,
        "HA_LOGFACILITY": "",
        "HA_LOGFILE": "",
        "HA_LOGD": "",
        "HA_use_logd": "off",
        "HA_debug": "0",
        "HA_DEBUGLOG": "/dev/null",
        "HA_DATEFMT": " ",
        SHIM_SOCKET: str(paths.socket),
    }


def _meta(
    call: AgentCall, node: NodeName, topology: ClusterTopology, locations: ServiceLocations
) -> Iterator[tuple[str, str]]:
    yield "timeout", _milliseconds(call.timeout)
    yield "interval", _milliseconds(call.interval)
    yield "name", call.action
    yield "on_node", node
    yield "on_node_uuid", str(topology.node_id(node))
    if call.agent.promotable or call.agent.clone:
        yield from _clone(call.agent, locations.max_instances or len(topology.nodes))
    if call.agent.notify:
        yield from _notify_variables(call, node, topology, locations)


def _clone(agent: ResourceAgent, max_instances: int) -> Iterator[tuple[str, str]]:
    """Yield the meta attributes of an anonymous clone, which is how Pacemaker models replicas.

    Resource agents depend on them. For example, Filesystem refuses to mount a non-cluster file
    system as a clone.
    """
    yield from (
        ("clone", "0"),
        ("clone_max", str(max_instances)),
        ("clone_node_max", "1"),
        ("globally_unique", "false"),
        ("notify", "true" if agent.notify else "false"),
    )
    if agent.promotable:
        yield "promotable", "true"
        for role in ("promoted", "master"):  # "master" is the name before Pacemaker 2.1
            yield from ((f"{role}_max", "1"), (f"{role}_node_max", "1"))


def _notify_variables(
    call: AgentCall, node: NodeName, topology: ClusterTopology, locations: ServiceLocations
) -> Iterator[tuple[str, str]]:
    """Yield the notify_* variables. Even after an action, they describe the state before it."""
    phase, operation = call.notify
    if operation:
        yield from (
            ("notify_type", phase),
            ("notify_operation", operation),
            ("notify_key_type", phase),
            ("notify_key_operation", _POST_OPERATIONS[operation] if phase == "post" else operation),
        )
    change = operation or call.action
    lists = {
        "active": locations.active,
        "promoted": locations.promoted,
        "master": locations.promoted,
        "unpromoted": locations.unpromoted,
        "slave": locations.unpromoted,
        **{
            action: (call.subject or node,) if action == change else ()
            for action in _POST_OPERATIONS
        },
    }
    for role, nodes in lists.items():
        yield f"notify_{role}_uname", _list(nodes)
        yield f"notify_{role}_resource", _list((call.instance,) * len(nodes))
    inactive = (locations.max_instances or len(topology.nodes)) - len(locations.active)
    yield "notify_inactive_resource", _list((call.instance,) * inactive)
    yield "notify_available_uname", _list(topology.online)
    yield "notify_all_uname", _list(topology.nodes)
    yield "notify_all_hosts", _list(topology.nodes)


def _list(items: tuple[str, ...]) -> str:
    return " ".join(items) or EMPTY_LIST


def _milliseconds(span: Duration) -> str:
    return str(span // MILLISECOND)
