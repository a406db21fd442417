"""What the fence devices answer to this node: asked as the agent would ask them, but only for what
switches nothing (monitor, status)."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from hamgr.adapters.fence import AgentUnknownError, Catalogue, Device, Devices, check
from hamgr.config.schema import Config, Fence
from hamgr.config.wiring import CredentialUnavailableError, configured_devices
from hamgr.doctor.facts import FenceDevice, FenceDevices, Misfit
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered, Event
from hamgr.model.types import SECOND, Duration, NodeName, Power

PATIENCE: Duration = 20 * SECOND
"""An operator waits for it; a device whose own timeout is shorter has less."""
TOLD_MAX = 20
"""Plugs that are named: a hypervisor may have thousands."""
Answers = dict[tuple[str, NodeName], DeviceAnswered]
"""By action and node."""


def fence_devices(
    document: Config, node: NodeName, catalogue: Catalogue | None = None
) -> FenceDevices:
    """Look at each device, and ask all at once that this node may have to ask. Blocks until the
    last has answered.

    The others are its own: a board that shares a port with its machine often hears all but that.
    """
    catalogue = catalogue or Catalogue()
    found = [_seen(device, node, catalogue) for device in configured_devices(document)]
    able = [
        device for device, one in zip(configured_devices(document), found, strict=True) if one.asked
    ]
    answers = asyncio.run(_answers(able, document.fence)) if able else {}
    told = {
        device.name: _answered(one, answers[one.name], device, catalogue)
        for device, one in zip(configured_devices(document), found, strict=True)
        if one.name in answers
    }
    return FenceDevices(devices=tuple(told.get(one.name, one) for one in found))


def _seen(device: Device, node: NodeName, catalogue: Catalogue) -> FenceDevice:
    misfits: tuple[Misfit, ...] = ()
    absent = False
    if device.agent:
        try:
            misfits = tuple(
                Misfit(key=one.key, text=one.text, severe=one.severe)
                for one in check(device, catalogue.metadata(device.agent))
            )
        except AgentUnknownError as error:
            misfits, absent = (Misfit(key="agent", text=str(error)),), True
    faults, unseen = [], []
    for key, read in device.secrets.items():
        try:
            read()
        except CredentialUnavailableError as error:
            unseen.append(f"{key}: {error}")
        except OSError as error:
            faults.append(f"{key}: {error}")
    own = set(device.plugs) == {node}
    return FenceDevice(
        name=device.name,
        agent=device.agent,
        misfits=misfits,
        secrets=tuple(faults),
        unseen=tuple(unseen),
        own=own,
        asked=not (absent or faults or unseen or own),
    )


async def _answers(able: list[Device], fences: Mapping[str, Fence]) -> dict[str, Answers]:
    asked: dict[int, RunDevice] = {}
    for device in able:
        actions = ("monitor", "status") if fences[device.name].status else ("monitor",)
        timeout = min(int(fences[device.name].timeout), PATIENCE)
        for action in actions:
            for node in list(device.plugs)[:1] if action == "monitor" else device.plugs:
                asked[len(asked)] = RunDevice(
                    run=len(asked), device=device.name, node=node, action=action, timeout=timeout
                )
    answers: dict[str, Answers] = defaultdict(dict)
    complete = asyncio.Event()

    def post(event: Event) -> None:
        assert isinstance(event, DeviceAnswered)
        effect = asked.pop(event.run)
        answers[effect.device][effect.action, effect.node] = event
        if not asked:
            complete.set()

    adapter = Devices(able, post)
    try:
        await adapter.start()
        for effect in tuple(asked.values()):
            adapter.run(effect)
        await complete.wait()
    finally:
        await adapter.close()
    return answers


def _answered(
    seen: FenceDevice, answers: Answers, device: Device, catalogue: Catalogue
) -> FenceDevice:
    powers, silences, refusal = {}, {}, ""
    for (action, node), answer in answers.items():
        if action == "monitor":
            refusal = "" if answer.ok else answer.reason
        elif answer.power is Power.UNKNOWN:
            silences[node] = answer.reason
        else:
            powers[node] = answer.power.value
    if silences and device.agent and not refusal:
        known = catalogue.plugs(device)
        silences = {
            node: reason + _strange(device.plugs[node], known) for node, reason in silences.items()
        }
    return FenceDevice(
        name=seen.name,
        agent=seen.agent,
        misfits=seen.misfits,
        refusal=refusal,
        powers=powers,
        silences=silences,
    )


def _strange(plug: str, known: Mapping[str, str]) -> str:
    """Say which plugs a device knows, if that of a node is not among them."""
    if not plug or not known or {*plug.split(",")} <= {*known, *known.values()}:
        return ""
    more = f" and {len(known) - TOLD_MAX} more" if len(known) > TOLD_MAX else ""
    return f"; {plug} is not among what it knows: {', '.join([*known][:TOLD_MAX])}{more}"
