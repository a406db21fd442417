"""A cache of fence device secrets, so that fencing does not depend on a disk that may hang."""

from collections.abc import Iterable, Mapping

from hamgr.adapters.fence.device import Device, Secret
from hamgr.model.types import DeviceName


class Secrets:
    """The value last read from each secret source. `read` blocks; keep it out of the event loop."""

    def __init__(self) -> None:
        self._known: Mapping[Secret, str] = {}
        self.errors: Mapping[DeviceName, tuple[str, ...]] = {}
        """The error messages of the last `read`, by device."""

    def read(self, devices: Iterable[Device]) -> tuple[str, ...]:
        """Read the secrets of all devices, and return one message per failure.

        A secret that has become unreadable keeps its cached value.
        """
        found: dict[Secret, str] = {}
        errors: dict[DeviceName, tuple[str, ...]] = {}
        for device in devices:
            for key, source in device.secrets.items():
                try:
                    found[source] = source()
                except OSError as error:
                    message = f"fence device {device.name}: {key}: {error}"
                    errors[device.name] = (*errors.get(device.name, ()), message)
                    if source in self._known:
                        found[source] = self._known[source]
        self._known = found
        self.errors = errors
        return tuple(message for messages in errors.values() for message in messages)

    def of(self, device: Device) -> dict[str, str] | None:
        """Return a device's secrets by option name, or None if one has not been read yet."""
        known = self._known
        found = {key: known.get(source) for key, source in device.secrets.items()}
        if None in found.values():
            return None
        return {key: secret for key, secret in found.items() if secret is not None}
