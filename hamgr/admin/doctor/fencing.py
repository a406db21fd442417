"""Checks the settings of the fence devices. `hamgr fence --test` queries the devices."""

from collections.abc import Iterator

from hamgr.admin.doctor.facts import FenceDevice
from hamgr.admin.doctor.finding import DoctorFinding, fault, ok, unknown, warning


def fence_device_settings(fence_devices: tuple[FenceDevice, ...]) -> Iterator[DoctorFinding]:
    """Check that each device's fence agent is installed and has valid options and secrets."""
    for device in fence_devices:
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
