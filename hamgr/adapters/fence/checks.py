"""Validation of a fence device's settings against the metadata of its fence agent."""

from collections.abc import Iterator
from difflib import get_close_matches
from typing import NamedTuple

from hamgr.adapters.agent_metadata import AgentMetadata
from hamgr.adapters.fence.device import Device

_SET_BY_HAMGR = ("action", "nodename", "plug", "port")
"""Options that hamgr sets itself, so the configuration need not provide them."""
_COMMON = ("delay",)
"""Options that every fence agent accepts, but that should be set as keys of the device."""


class OptionMismatch(NamedTuple):
    """A setting that conflicts with the fence agent's metadata."""

    key: str
    """The key within the device's table, such as "options.ip"."""
    text: str
    severe: bool = True
    """True if the device cannot work with this setting. False for a warning."""


def check(device: Device, metadata: AgentMetadata) -> tuple[OptionMismatch, ...]:
    """Return all conflicts between the device's settings and the agent's metadata."""
    return (
        *_unknown(device, metadata),
        *_missing(device, metadata),
        *_invalid_choices(device, metadata),
        *_plugs(device, metadata),
        *_unsuitable(device, metadata),
    )


def _unknown(device: Device, metadata: AgentMetadata) -> Iterator[OptionMismatch]:
    known = [option.name for option in metadata.parameters]
    for table, names in (("options", device.options), ("secrets", device.secrets)):
        for name in names:
            if name not in known:
                close = get_close_matches(name, known, 1)
                remedy = (
                    f"did you mean {close[0]}?"
                    if close
                    else f"`{device.agent} --help` lists the valid options"
                )
                yield OptionMismatch(
                    f"{table}.{name}", f"{device.agent} has no such option: {remedy}"
                )


def _missing(device: Device, metadata: AgentMetadata) -> Iterator[OptionMismatch]:
    """Yield the required options that are set under neither their current nor their old name."""
    given = {*device.options, *device.secrets}
    for option in metadata.parameters:
        if (
            option.required
            and not option.deprecated
            and not option.default
            and option.name not in _SET_BY_HAMGR
            and not given & {option.name, option.obsoletes}
        ):
            about = f" ({' '.join(option.summary.split())})" if option.summary else ""
            yield OptionMismatch(
                f"options.{option.name}", f"{device.agent} needs this option{about}: add it"
            )


def _invalid_choices(device: Device, metadata: AgentMetadata) -> Iterator[OptionMismatch]:
    for name, value in device.options.items():
        option = metadata.parameter(name)
        if option is not None and option.options and value not in option.options:
            yield OptionMismatch(
                f"options.{name}", f"{value!r} is not one of {', '.join(option.options)}"
            )


def _plugs(device: Device, metadata: AgentMetadata) -> Iterator[OptionMismatch]:
    option = metadata.parameter("plug") or metadata.parameter("port")
    without_plug = [node for node, plug in device.plugs.items() if not plug]
    if option is None and any(device.plugs.values()):
        yield OptionMismatch(
            "nodes",
            f"{device.agent} does not support plugs; write nodes as a list with the "
            "one node that this device fences",
        )
    if option is not None and option.required and without_plug:
        yield OptionMismatch(
            "nodes",
            f"{device.agent} needs the plug of {', '.join(without_plug)}; write "
            f'nodes = {{ {without_plug[0]} = "3" }}, using the device\'s name for the plug',
        )


def _unsuitable(device: Device, metadata: AgentMetadata) -> Iterator[OptionMismatch]:
    for name in _COMMON:
        if name in device.options:
            yield OptionMismatch(
                f"options.{name}",
                "would count towards the timeout of each action; use the device's delay key",
                severe=False,
            )
    if any(action.is_automatic for action in metadata.operations):
        yield OptionMismatch(
            "agent",
            f"{device.agent} only revokes storage or network access, so the fenced node would "
            "keep its VIPs and services; use a device that switches its power",
        )
    missing = [action for action in ("off", "on") if not metadata.supports(action)]
    if missing:
        yield OptionMismatch(
            "agent",
            f"{device.agent} has no action {' and '.join(missing)}",
            severe="off" in missing,
        )
