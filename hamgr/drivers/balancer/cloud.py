"""What the providers of cloud load balancers share."""

import time
from abc import abstractmethod

from hamgr.drivers.balancer.messages import BalancerSetup
from hamgr.drivers.balancer.pool import Pool, role_of
from hamgr.drivers.balancer.provider import Provider, ProviderError, SettingsT
from hamgr.drivers.balancer.settings import BackendRole

API_TIMEOUT_S = 10
ATTEMPTS = 5
"""How often an SDK tries a call, with exponential backoff. The reconciler then starts over."""
SETTINGS_INTERVAL_S = 300.0
"""The time after which the cloud's settings are compared with the configured ones again."""
SETTINGS_RETRY_S = 30.0
_ENDPOINTS = {
    BackendRole.INSTANCES: "health",
    BackendRole.PRIMARY: "primary",
    BackendRole.REPLICAS: "replica",
}


class Cloud(Provider[SettingsT]):
    """A balancer that keeps running, with its last backends, when the service stops."""

    is_shared = True
    interval_s = 10.0
    transition_interval_s = 2.0

    def __init__(self, setup: BalancerSetup) -> None:
        super().__init__(setup)
        self._configured: tuple[BalancerSetup, float, str] = (setup, 0.0, "")
        """The setup of the last attempt, the time of the next one, and the error."""

    @abstractmethod
    def update_settings(self) -> None:
        """Change the algorithm, the draining time and the health check where they differ."""

    def configure(self, pool: Pool) -> None:
        """Call `update_settings` after a change, and from time to time."""
        setup, due_at, error = self._configured
        if setup != self.setup or time.monotonic() >= due_at:
            try:
                self.update_settings()
                error = ""
                delay_s = SETTINGS_INTERVAL_S
            except ProviderError as failure:
                error = str(failure)
                delay_s = SETTINGS_RETRY_S
            self._configured = (self.setup, time.monotonic() + delay_s, error)
        if error:
            raise ProviderError(error)

    def role_check(self) -> tuple[int, str] | None:
        """Return the port and path of the backends' role endpoint, or None for fixed addresses."""
        group = self.setup.group
        backends = self.settings.backends
        if group is None:
            return None
        lag = "" if backends.max_lag_bytes is None else f"?lag={backends.max_lag_bytes}"
        return group.role_port, f"/groups/{group.name}/{_ENDPOINTS[role_of(backends, group)]}{lag}"
