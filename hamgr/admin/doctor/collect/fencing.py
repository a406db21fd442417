"""Compares the settings of the fence devices with the agents and secrets on this node."""

from hamgr.adapters.fence import Catalogue, Device, FenceAgentUnknownError, OptionMismatch, check
from hamgr.admin.doctor.facts import FenceDevice
from hamgr.config.schema import Config
from hamgr.config.wiring import CredentialUnavailableError, configured_devices


def fence_devices(config: Config, catalogue: Catalogue | None = None) -> tuple[FenceDevice, ...]:
    """Validate all fence devices, without contacting them."""
    return tuple(_validate(each, catalogue or Catalogue()) for each in configured_devices(config))


def _validate(device: Device, catalogue: Catalogue) -> FenceDevice:
    try:
        mismatches = check(device, catalogue.metadata(device.agent)) if device.agent else ()
    except FenceAgentUnknownError as error:
        mismatches = (OptionMismatch("agent", str(error)),)
    errors = []
    unseen = []
    for key, read in device.secrets.items():
        try:
            read()
        except CredentialUnavailableError as error:
            unseen.append(f"{key}: {error}")
        except OSError as error:
            errors.append(f"{key}: {error}")
    return FenceDevice(
        name=device.name,
        agent=device.agent,
        mismatches=mismatches,
        secrets=tuple(errors),
        unseen=tuple(unseen),
    )
