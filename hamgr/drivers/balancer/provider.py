"""The interface between the reconciler and one kind of load balancer.

Providers run in the worker process, in one thread at a time, and may block.
"""

from abc import ABC, abstractmethod
from enum import StrEnum, auto
from pathlib import Path
from typing import ClassVar, Generic, NamedTuple, TypeVar

from msgspec import convert

from hamgr.drivers.balancer.messages import BalancerSetup
from hamgr.drivers.balancer.pool import Backend, Pool
from hamgr.drivers.balancer.settings import BalancerSettings
from hamgr.model.traffic import ProxyTraffic

SettingsT = TypeVar("SettingsT", bound=BalancerSettings)


class ProviderError(Exception):
    """The balancer rejected a change or cannot be reached. The message is for operators."""


class NotInstalledError(ProviderError):
    """The library that a provider needs is not installed on this node."""


class BackendHealth(StrEnum):
    """The balancer's own opinion of an active backend."""

    UP = auto()
    STARTING = auto()
    """The backend has joined the pool, and its first health check has no result yet."""
    DOWN = auto()


class BackendTraffic(NamedTuple):
    """What a balancer reports about one backend. None means that it does not report the value."""

    health: BackendHealth = BackendHealth.UP
    weight: int | None = None
    connections: int | None = None
    """For a backend that is not active, 0 means that it has been drained."""
    requests: int | None = None
    errors: int | None = None
    response_time_ms: float | None = None


class Provider(ABC, Generic[SettingsT]):
    """Controls one balancer. Methods raise ProviderError or OSError."""

    settings_type: type[SettingsT]
    is_shared: ClassVar[bool] = False
    """Whether the balancer is outside the node. A node without a lease must not change it."""
    has_health_checks: ClassVar[bool] = True
    """Whether the balancer runs its own health checks. If not, hamgr probes the backends."""
    interval_s: ClassVar[float] = 1.0
    """The time between two calls of `apply` while nothing changes."""
    transition_interval_s: ClassVar[float] = 0.1
    """The same while a backend is draining or starting, or after an error."""
    unserved = 0
    """The requests that failed because no backend was available, as of the last `apply`."""

    def __init__(self, setup: BalancerSetup) -> None:
        self.directory = Path(setup.directory)
        self.use(setup)

    def use(self, setup: BalancerSetup) -> None:
        """Replace the configuration. `configure` and `apply` pass it on to the balancer."""
        self.setup = setup
        self.settings = convert(
            setup.settings, self.settings_type, dec_hook=lambda kind, value: kind(value)
        )

    def start(self, pool: Pool) -> None:  # noqa: B027 - hamgr does not run every balancer
        """Start the balancer with these backends, if hamgr runs it."""

    def stop(self, grace_s: float) -> None:  # noqa: B027
        """Stop the balancer, if hamgr runs it. Its connections get `grace_s` to finish."""

    def failure(self) -> str | None:
        """Return why a balancer that hamgr has started does not work, or None.

        This may be called while another method is running.
        """
        return None

    def port_of(self, backend: Backend) -> int:
        """Return the port to which the balancer connects."""
        return backend.port

    def problems(self) -> list[str]:
        """Return messages about faults with which the balancer still serves its clients."""
        return []

    def configure(self, pool: Pool) -> None:  # noqa: B027
        """Apply changed settings. After an error, the balancer keeps its former settings."""

    def set_holding(self, is_holding: bool) -> None:  # noqa: B027
        """Make the new connections of a local proxy wait for a limited time, or admit them."""

    def expect_backend(self, pool: Pool, *, is_expected: bool) -> None:  # noqa: B027
        """Choose whether requests wait while a single server moves, or are refused."""

    def close_old_connections(self) -> None:  # noqa: B027
        """Close all connections from before the last reload, which `apply` cannot reach."""

    def user_traffic(self, pool: Pool) -> ProxyTraffic | None:
        """Return what the clients get, if the balancer measures that. It follows each `apply`."""
        return None

    @abstractmethod
    def apply(self, pool: Pool) -> dict[str, BackendTraffic]:
        """Bring the backends into their desired states, and return their traffic by name."""
