"""Translates STONITH resources and the fencing topology into fence devices with levels.

Source: Pacemaker Explained 2.1, "Fencing".
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from hamgr.admin.importer.draft import ConfigDraft, Table, duration, unique_name
from hamgr.admin.importer.notes import Kind
from hamgr.admin.importer.pacemaker.cib import Element, NameValuePairs

_UNSUPPORTED = re.compile(
    r"fence_(scsi|mpath|sbd|kdump|watchdog|heuristics_\w+|compute|evacuate"
    r"|brocade|cisco_mds|ifmib|sanbox2)"
)
"""These agents do not switch a node's power, or need a daemon of Pacemaker's stack. hamgr would
undo the effect of a fabric agent when it powers the node on."""
_ONE_MACHINE = re.compile(
    r"fence_(ipmilan\w*|ilo(\d|_mp|\d?_ssh)?|i?drac5?|imm|redfish|amt(_ws)?|alom|rsa|rsb|irmc)"
)
"""The agents of management controllers, which switch their own machine whatever the target is."""
_RENAMED = {"passwd": "password", "login": "username", "ipaddr": "ip"}


class _Device(NamedTuple):
    element: Element
    plugs: dict[str, str]
    """The nodes that the device can fence. The plug is "" if the device needs none."""
    keys: dict[str, Any]


def add_devices(
    configuration: Element,
    primitives: Sequence[tuple[Element, str, NameValuePairs]],
    properties: NameValuePairs,
    draft: ConfigDraft,
) -> set[str]:
    """Add the fence devices to the draft, and return the nodes that they cover."""
    action = properties.text("stonith-action") or "reboot"
    timeout_s = properties.seconds("stonith-timeout")
    devices: dict[str, _Device] = {}
    for element, agent, parameters in primitives:
        if not re.fullmatch(r"fence_\w+", agent) or _UNSUPPORTED.fullmatch(agent):
            element.discard(Kind.DROPPED, f"hamgr cannot use {agent}; use a power fence agent")
        elif plugs := _plugs(element, agent, parameters, [*draft.nodes]):
            keys = _keys(element, parameters, draft, (action, timeout_s))
            devices[element.id] = _Device(element, plugs, {"agent": agent, **keys})
        else:
            element.discard(Kind.DROPPED, "it fences no node of the cluster")
    users: dict[tuple[str, int], list[str]] = {}
    levels = configuration.take_below("fencing-topology", "fencing-level")
    for node in draft.nodes:
        for number, names in enumerate(_levels(node, levels, devices, draft), 1):
            for name in names:
                users.setdefault((name, number), []).append(node)
    _drop_ambiguous(devices, users)
    for (name, level), nodes in users.items():
        element, plugs, keys = devices[name]
        table = Table(f"primitive {name} ({element.location})", dict(keys))
        table.set("nodes", {n: plugs[n] for n in nodes} if all(plugs.values()) else nodes)
        table.set("level", level if level > 1 else None)
        draft.fences[unique_name(name, draft.fences)] = table
    for name in devices.keys() - {name for name, _ in users}:
        devices[name].element.discard(Kind.UNNEEDED, "no fencing level uses it")
    return {node for nodes in users.values() for node in nodes}


def _drop_ambiguous(devices: dict[str, _Device], users: dict[tuple[str, int], list[str]]) -> None:
    """Remove each device that would fence several nodes, but cannot tell them apart."""
    for name, device in [*devices.items()]:
        keys = [key for key in users if key[0] == name]
        if len({node for key in keys for node in users[key]}) > 1 and not all(
            device.plugs.values()
        ):
            text = (
                "it controls one machine; name only that node in pcmk_host_list, and import again"
            )
            device.element.discard(Kind.MISSING, text)
            del devices[name]
            for key in keys:
                del users[key]


def _levels(
    node: str, levels: Sequence[Element], devices: dict[str, _Device], draft: ConfigDraft
) -> list[list[str]]:
    """Return the devices of each level of a node."""
    attributes = draft.nodes[node].values.get("attributes", {})
    by_name = []
    by_attribute = []
    for level in sorted(levels, key=lambda level: level.score(level.get("index", "1"))):
        level.get("devices")
        if level.get("target-pattern"):
            level.note(Kind.DROPPED, "name the target node instead of a pattern")
        if level.get("target") == node:
            by_name.append(level)
        if attributes.get(level.get("target-attribute")) == level.get("target-value"):
            by_attribute.append(level)
    usable = [name for name, device in devices.items() if node in device.plugs]
    if not by_name and not by_attribute:
        # Without a topology, any one device suffices. hamgr requires all devices of a level.
        return [[name] for name in usable]
    found = []
    for level in by_name or by_attribute:
        names = [*dict.fromkeys(level.get("devices").split(","))]
        if all(name in usable for name in names):
            found.append(names)
        else:
            level.note(Kind.DROPPED, f"one of its devices is not imported or cannot fence {node}")
    return found


def _plugs(
    element: Element, agent: str, parameters: NameValuePairs, nodes: Sequence[str]
) -> dict[str, str]:
    pairs = re.findall(r"([^\s;:=]+)[:=]([^\s;]+)", parameters.text("pcmk_host_map"))
    mapped = {node: plug for node, plug in pairs if node in nodes}
    names = re.split(r"[\s,;]+", parameters.text("pcmk_host_list"))
    listed = [node for node in nodes if node in names or node in mapped]
    port = parameters.text("plug", "port")
    parameters.pair("pcmk_host_check")
    if any("," in plug for plug in mapped.values()):
        element.note(Kind.CHANGED, "a node has several plugs; configure one device for each")
    is_one_machine = _ONE_MACHINE.fullmatch(agent)
    if not pairs and not any(names):
        listed = [*nodes]
        if not is_one_machine:
            text = "it lists no nodes, so it is assumed to fence all nodes by their names"
            element.note(Kind.CHANGED, text)
    # Pacemaker passes the name of the target to an agent that needs a plug.
    return {node: mapped.get(node, port or ("" if is_one_machine else node)) for node in listed}


def _keys(
    element: Element, parameters: NameValuePairs, draft: ConfigDraft, defaults: tuple[str, float]
) -> dict[str, Any]:
    action, timeout_s = defaults
    action = parameters.text("pcmk_reboot_action", "action") or action
    timeout_s = parameters.seconds("pcmk_reboot_timeout", "pcmk_off_timeout") or timeout_s
    options = parameters.remaining(
        lambda name: name.startswith("pcmk_") or name in ("plug", "port", "action")
    )
    options = {_RENAMED.get(name, name): value for name, value in options.items()}
    plain, secrets = draft.split_secrets(element.id, options, element.location)
    table = Table()
    table.set("options", plain)
    table.set("secrets", secrets)
    table.set("action", "off" if action in ("off", "poweroff") else None)
    table.set("timeout", duration(timeout_s) if timeout_s else None)
    base_s = 0.0
    if (pair := parameters.pair("pcmk_delay_base")) and ":" in pair.get("value"):
        pair.note(Kind.DROPPED, "a device has one delay; configure one device for each node")
    elif base_s := parameters.seconds("pcmk_delay_base"):
        table.set("delay", duration(base_s))
    # Pacemaker's maximum includes the fixed delay.
    if (random_s := parameters.seconds("pcmk_delay_max") - base_s) > 0:
        table.set("delay_max", duration(random_s))
    return table.values
