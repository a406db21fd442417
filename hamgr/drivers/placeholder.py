"""The stand-in for a missing or broken driver, which lets a node clean up its other services."""

from typing import Any

from hamgr.drivers.base import ActionResult, AsyncDriver
from hamgr.drivers.settings import PlaceholderSettings, ServiceConfig
from hamgr.model.effects import RunService


class PlaceholderDriver(AsyncDriver[PlaceholderSettings]):
    """Accepts any service, and fails every action with the error of the real driver."""

    settings_type = PlaceholderSettings
    supports_promotion = True
    accepts_monitor_command = True

    async def start(self) -> None:
        """Do nothing, because this driver runs no commands."""

    async def execute(self, service: ServiceConfig[Any], effect: RunService) -> ActionResult:
        """Fail, leaving the state of the service unknown."""
        return ActionResult(ok=False, reason=service.settings.error)
