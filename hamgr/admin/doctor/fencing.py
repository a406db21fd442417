"""Checks that the fence devices work and are connected to the right nodes."""

from collections.abc import Iterator

from hamgr.admin.doctor.facts import FenceDevicesFacts
from hamgr.admin.doctor.finding import Finding, fault, ok, unknown, warning
from hamgr.admin.doctor.heartbeats import reachable_peers
from hamgr.control import AgentStatus


def fence_device_settings(fence_devices: FenceDevicesFacts) -> Iterator[Finding]:
    """Check that each device's fence agent is installed and has valid options and secrets."""
    for device in fence_devices.devices:
        for mismatch in device.mismatches:
            report = fault if mismatch.severe else warning
            yield report(
                device.name,
                f"{mismatch.key}: {mismatch.text}",
                "install its package on this node (Debian: fence-agents), or use another agent"
                if mismatch.key == "agent"
                else f"change {mismatch.key} in [fence.{device.name}] and apply the file",
            )
        for text in device.secrets:
            yield fault(
                device.name,
                text,
                "correct the file, then run `systemctl reload hamgr`; for a systemd credential, "
                "restart the agent instead",
            )
        for text in device.unseen:
            yield unknown(
                device.name,
                text,
                "only the agent can query this device; run `hamgr fence NODE --test`",
            )
        if not (device.mismatches or device.secrets or device.unseen):
            yield ok(
                device.name,
                f"the settings match the metadata of {device.agent}"
                if device.agent
                else "is configured",
            )


def fence_device_status(fence_devices: FenceDevicesFacts) -> Iterator[Finding]:
    """Check that each device answers this node and reports the power state of its nodes."""
    for device in fence_devices.devices:
        if device.own:
            yield ok(device.name, "fences only this node, so only the other nodes use it")
        elif not device.asked:
            yield unknown(device.name, "could not be queried", "resolve the findings above")
        elif device.refusal:
            yield fault(
                device.name,
                f"does not answer this node: {device.refusal}",
                _connection_remedy(device.agent),
            )
        else:
            for node, reason in device.status_errors.items():
                yield fault(
                    device.name,
                    f"does not report the power state of {node}: {reason}",
                    f"verify the node's plug in [fence.{device.name}]; "
                    f"{_connection_remedy(device.agent)}",
                )
            for node, power in device.powers.items():
                yield ok(device.name, f"answers: {node} is {power}")
            if not (device.powers or device.status_errors):
                yield ok(device.name, "answers, but cannot report power states (status = false)")


def fence_device_wiring(agent: AgentStatus, fence_devices: FenceDevicesFacts) -> Iterator[Finding]:
    """Check that no device reports a running node as powered off."""
    alive = {
        agent.node: "but that is this node",
        **dict.fromkeys(reachable_peers(agent), "but its heartbeats are arriving"),
    }
    for device in fence_devices.devices:
        for node, power in device.powers.items():
            if power == "off" and node in alive:
                yield fault(
                    device.name,
                    f"reports that {node} is off, {alive[node]}; the device controls "
                    "another machine and would fence that one",
                    f"find the correct controller or outlet and correct [fence.{device.name}]; "
                    "until "
                    'then, groups with fencing = "required" are not safe',
                )


def _connection_remedy(agent: str) -> str:
    manual_test = f"see `{agent} --help` to test it" if agent else "run the command to test it"
    return (
        "check that the device is reachable from this node, that its user and password are "
        f"correct, and that it allows remote access; {manual_test}"
    )
