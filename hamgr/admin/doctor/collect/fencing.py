"""Queries to the fence devices from this node, using only `monitor` and `status`."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from hamgr.adapters.fence import Catalogue, Device, Devices, FenceAgentUnknownError, check
from hamgr.admin.doctor.facts import FenceDevice, FenceDevicesFacts, SettingMismatch
from hamgr.config.schema import Config, Fence
from hamgr.config.wiring import CredentialUnavailableError, configured_devices
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered, Event
from hamgr.model.types import (
    SECOND,
    DeviceAction,
    Duration,
    NodeName,
    Power,
)

QUERY_TIMEOUT: Duration = 20 * SECOND
"""Upper limit for each query, because an operator is waiting for the result."""
LISTED_PLUGS_MAX = 20
"""Maximum number of plugs listed in a message. A hypervisor can have thousands."""
Answers = dict[tuple[str, NodeName], DeviceAnswered]
"""The answers of one device, by action and node."""


def fence_devices(
    config: Config, node: NodeName, catalogue: Catalogue | None = None
) -> FenceDevicesFacts:
    """Validate all fence devices, query them concurrently, and wait for their answers.

    A device that fences only this node is not queried. This node never uses it, and a BMC that
    shares a port with its host is often unreachable from that host.
    """
    catalogue = catalogue or Catalogue()
    found = [_validate(device, node, catalogue) for device in configured_devices(config)]
    queryable = [
        device
        for device, result in zip(configured_devices(config), found, strict=True)
        if result.asked
    ]
    answers = asyncio.run(_answers(queryable, config.fence)) if queryable else {}
    answered = {
        device.name: _answered(result, answers[result.name], device, catalogue)
        for device, result in zip(configured_devices(config), found, strict=True)
        if result.name in answers
    }
    return FenceDevicesFacts(devices=tuple(answered.get(result.name, result) for result in found))


def _validate(device: Device, node: NodeName, catalogue: Catalogue) -> FenceDevice:
    mismatches: tuple[SettingMismatch, ...] = ()
    absent = False
    if device.agent:
        try:
            mismatches = tuple(
                SettingMismatch(key=result.key, text=result.text, severe=result.severe)
                for result in check(device, catalogue.metadata(device.agent))
            )
        except FenceAgentUnknownError as error:
            mismatches, absent = (SettingMismatch(key="agent", text=str(error)),), True
    errors, unseen = [], []
    for key, read in device.secrets.items():
        try:
            read()
        except CredentialUnavailableError as error:
            unseen.append(f"{key}: {error}")
        except OSError as error:
            errors.append(f"{key}: {error}")
    own = set(device.plugs) == {node}
    return FenceDevice(
        name=device.name,
        agent=device.agent,
        mismatches=mismatches,
        secrets=tuple(errors),
        unseen=tuple(unseen),
        own=own,
        asked=not (absent or errors or unseen or own),
    )


async def _answers(queryable: list[Device], fences: Mapping[str, Fence]) -> dict[str, Answers]:
    asked: dict[int, RunDevice] = {}
    for device in queryable:
        actions = (
            (DeviceAction.MONITOR, DeviceAction.STATUS)
            if fences[device.name].status
            else (DeviceAction.MONITOR,)
        )
        timeout = min(int(fences[device.name].timeout), QUERY_TIMEOUT)
        for action in actions:
            for node in list(device.plugs)[:1] if action == DeviceAction.MONITOR else device.plugs:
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

    adapter = Devices(queryable, post)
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
    powers, status_errors, refusal = {}, {}, ""
    for (action, node), answer in answers.items():
        if action == "monitor":
            refusal = "" if answer.ok else answer.reason
        elif answer.power is Power.UNKNOWN:
            status_errors[node] = answer.reason
        else:
            powers[node] = answer.power.value
    if status_errors and device.agent and not refusal:
        known = catalogue.plugs(device)
        status_errors = {
            node: reason + _unknown_plug_hint(device.plugs[node], known)
            for node, reason in status_errors.items()
        }
    return FenceDevice(
        name=seen.name,
        agent=seen.agent,
        mismatches=seen.mismatches,
        refusal=refusal,
        powers=powers,
        status_errors=status_errors,
    )


def _unknown_plug_hint(plug: str, known: Mapping[str, str]) -> str:
    """Return a message suffix that lists the device's plugs if `plug` is not among them."""
    if not plug or not known or {*plug.split(",")} <= {*known, *known.values()}:
        return ""
    more = f" and {len(known) - LISTED_PLUGS_MAX} more" if len(known) > LISTED_PLUGS_MAX else ""
    return f"; the device has no plug {plug}, only {', '.join([*known][:LISTED_PLUGS_MAX])}{more}"
