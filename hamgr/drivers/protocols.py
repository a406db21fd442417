"""The optional parts of the driver interface: `Database`, `Proxy` and `ChangeTest`.

A driver lists those that it needs among its base classes, after `Driver`, and overrides some of
their members. For any other driver, hamgr uses the defaults. The rules of `base` apply here too.

Whatever decides when a successor may start belongs in `Driver`, where no driver can omit it.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Generic

from hamgr.drivers.settings import (
    BackendUse,
    Diagnosis,
    QuiescedGroup,
    QuiesceUse,
    Rehearsed,
    ServiceConfig,
    ServiceKey,
    SettingsT,
)
from hamgr.model.database.backups import Task, TaskState
from hamgr.model.database.requests import MemberOperation, NotADatabaseError
from hamgr.model.database.summary import Summary
from hamgr.model.effects import NotifyReplicas
from hamgr.model.types import Duration, NodeName


class Database(Generic[SettingsT]):
    """A driver whose services replicate data between nodes."""

    self_electing: ClassVar[bool] = False
    """Whether a service elects its primary itself, so that its group follows (rule 30).
    The driver passes `primary_term` to `report_score` whenever it changes. `promote` only confirms
    the role, unless `RunService.switchover` is set, and `demote` leaves the server as it is."""
    elects_on_request: ClassVar[bool] = False
    """Whether a self-electing service gets a primary only through a switchover (rule 30.10)."""
    suspendable: ClassVar[bool] = False
    """Whether `demote` honors `RunService.suspend`, which needs a `stop_time` of 0 (rule 32)."""
    reports_lag: ClassVar[bool] = False
    """Whether the driver reports the lag in bytes in its `summary`."""

    @classmethod
    def diagnose_witness(
        cls, service: ServiceConfig[SettingsT], node: NodeName
    ) -> Iterable[Diagnosis]:
        """Return the findings of `hamgr doctor` on a node outside the group. Raises nothing."""
        return ()

    def notify(self, effect: NotifyReplicas) -> None:
        """Handle the promotion or demotion of a group on another node. Delivery is best effort."""

    def summary(self, service: ServiceKey) -> Summary | None:
        """Return the state of all members of a replicated database, or None if it is unknown."""
        return None

    async def begin_operation(
        self, service: ServiceKey, operation: MemberOperation, node: NodeName
    ) -> None:
        """Have the member on `node` begin an operation of `hamgr database`.

        Raises RequestRefusedError, or CommandError if the outcome is unknown.
        """
        raise NotADatabaseError(service)

    async def run_task(self, service: ServiceKey, task: Task, node: NodeName) -> TaskState:
        """Pass a backup task to the member on `node`. Raises like `begin_operation`."""
        raise NotADatabaseError(service)


class Proxy(Generic[SettingsT]):
    """A driver whose services pass clients on to a group: a load balancer or a pooler."""

    @classmethod
    def backend_use(cls, settings: SettingsT) -> BackendUse | None:
        """Return the group to which a load balancer sends traffic, or None.

        An orderly stop in that group then waits for the balancer (see `hamgr.drivers.draining`).
        """
        return None

    @classmethod
    def quiesce_use(cls, settings: SettingsT) -> QuiesceUse | None:
        """Return for which planned moves hamgr calls `quiesce`, or None (rule 33.7)."""
        return None

    async def quiesce(
        self, service: ServiceConfig[SettingsT], group: QuiescedGroup, within_s: float
    ) -> str | None:
        """Make new requests for a group wait, and give the running ones `within_s` to finish.

        Return why some have not finished, or None. The driver must admit the clients again when
        the group has moved, and by a deadline that works without the agent.
        """
        return None

    async def release(self, service: ServiceConfig[SettingsT], group: QuiescedGroup) -> None:
        """Undo `quiesce`, because the group stays where it is."""


class ChangeTest(Generic[SettingsT]):
    """A driver that describes and tests changed settings, and rehearses its services."""

    change_notice: ClassVar[str] = (
        "the new settings apply from the next action; the service is not restarted"
    )
    """The sentence by which `hamgr config diff` says when changed settings take effect."""
    rehearsal_modules: ClassVar[tuple[str, ...]] = ()
    """What a rehearsal imports as root, because `test_user` may be unable to read hamgr's files."""

    @classmethod
    def describe_change(cls, old: SettingsT, new: SettingsT) -> Iterable[str]:
        """Return sentences for `hamgr config diff` on when changed settings take effect."""
        if old != new:
            yield cls.change_notice

    @classmethod
    def secret_files(cls, settings: SettingsT) -> Mapping[str, str]:
        """Return the driver's own keys that name a file with a secret. Root tests them."""
        return {}

    @classmethod
    def test_settings(
        cls, service: ServiceConfig[SettingsT], old: SettingsT | None, directory: Path
    ) -> Iterable[Diagnosis]:
        """Return the errors that the service's own programs find in new settings (rule 36.1).

        This runs in a process of its own if no prerequisite is missing, and must not affect a
        running service. `old` is None if the service is new on this node. Root may create
        `directory`, which is in memory and is removed afterwards. May block and raise OSError.
        """
        return ()

    @classmethod
    def test_adoption(
        cls, service: ServiceConfig[SettingsT], node: NodeName, secrets: Mapping[str, str]
    ) -> Iterable[Diagnosis]:
        """Compare a server that already runs with the one that a new service would start.

        This runs like `test_settings`. An error refuses the revision, and the messages of the
        other results appear in its preview. `secrets` has the values that could be read.
        """
        return ()

    @classmethod
    def test_user(cls, settings: SettingsT) -> str:
        """Return the user as whom a node tests new settings, or "" for the agent's privileges."""
        return ""

    @classmethod
    def rehearse(cls, service: ServiceConfig[SettingsT], directory: Path) -> Rehearsed:
        """Find what would fail the service's next start or promotion on this node (rule 36.7).

        This runs like `test_settings`, every few minutes and on active and idle nodes alike. Raise
        TimeoutError if a slow machine can be the cause of a failure.
        """
        return Rehearsed(start=list(cls.test_settings(service, None, directory)))

    @classmethod
    def detection_time(cls, settings: SettingsT) -> Duration:
        """Return how long the service's own checks need to notice that new settings are wrong."""
        return 0


PROTOCOLS = (Database, Proxy, ChangeTest)


def as_database(driver: type) -> type[Database[Any]]:
    """Return a driver's class if it implements `Database`, and otherwise the defaults."""
    return driver if issubclass(driver, Database) else Database


def as_proxy(driver: type) -> type[Proxy[Any]]:
    """Return a driver's class if it implements `Proxy`, and otherwise the defaults."""
    return driver if issubclass(driver, Proxy) else Proxy


def as_change_test(driver: type) -> type[ChangeTest[Any]]:
    """Return a driver's class if it implements `ChangeTest`, and otherwise the defaults."""
    return driver if issubclass(driver, ChangeTest) else ChangeTest


def undeclared(driver: type) -> list[type]:
    """Return the protocols of which a driver defines a member without inheriting from them."""
    return [
        protocol
        for protocol in PROTOCOLS
        if not issubclass(driver, protocol)
        and any(hasattr(driver, name) for name in vars(protocol) if not name.startswith("_"))
    ]
