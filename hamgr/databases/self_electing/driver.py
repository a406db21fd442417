"""The part of a self-electing database's driver that runs in the agent."""

import re
from collections.abc import Hashable, Iterable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.driver import ReplicatedDriver, member_details
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.databases.self_electing import settings as shared
from hamgr.drivers.base import ActionResult, DriverContext
from hamgr.drivers.settings import Diagnosis, Rehearsed, ServiceConfig, ServiceKey, SettingsT
from hamgr.drivers.units.definition import missing_systemd
from hamgr.model.effects import RunService
from hamgr.model.types import Duration, GroupName, ServiceAction


class SelfElectingDriver(ReplicatedDriver[SettingsT]):
    """Reports the database's election to the engine. Its settings are `shared.ServerSettings`."""

    self_electing = True
    reports_lag = False  # The databases do not measure it in bytes.
    accepts_secrets = True
    change_notice = (
        "the servers are not restarted; run `hamgr group restart --database` to apply the change"
    )
    library: ClassVar[str]
    """The module of the client library, which only the worker imports."""
    vendor_unit: ClassVar[str]
    """The systemd unit of the vendor's package."""

    @classmethod
    def identity(cls, settings: Any) -> Hashable:
        """Return a value that identifies the data directory."""
        return cls.library, settings.data_directory

    @classmethod
    def start_settings(cls, settings: Any) -> list[object]:
        """Return the options and files that the server reads only when it starts."""
        return [settings.program, settings.parameters, settings.files, settings.limits]

    @classmethod
    def rehearse(cls, service: ServiceConfig[Any], directory: Path) -> Rehearsed:
        """Have the server's program check its options, and report its release series."""
        from hamgr.databases.runtime.adoption import output  # The agent does not need it.

        # Only the running server knows its time zones, so an operator may have skipped that test.
        found = cls.test_settings(service, None, directory)
        errors = [each for each in found if each.key != "parameters.default_time_zone"]
        text = "" if errors else output(service.settings.program, "--version")
        series = re.search(r"\b(?:Ver |version v)(\d+\.\d+)", text)
        return Rehearsed(start=errors, version=series[1] if series else "")

    @classmethod
    def stop_time(cls, settings: SettingsT) -> Duration:
        """Return 0, because the database itself keeps a former primary from committing."""
        return 0

    @classmethod
    def missing_prerequisites(cls, services: Sequence[ServiceConfig[Any]]) -> Iterable[Diagnosis]:
        """Yield what keeps the services from running on this machine."""
        yield from missing_systemd(services)
        for service in services:
            if find_spec(cls.library) is None:
                remedy = f"install hamgr with the extra `{service.driver}`"
                yield Diagnosis(service.key, "driver", f"{cls.library} is not installed", remedy)
            for problem in shared.prerequisites(service.settings):
                yield Diagnosis(service.key, *problem)

    @classmethod
    def diagnose(cls, services: Sequence[ServiceConfig[Any]]) -> Iterable[Diagnosis]:
        """Yield the findings for `hamgr doctor`."""
        yield from cls.missing_prerequisites(services)
        for service in services:
            yield from shared.diagnose(service, cls.competing_unit(service.settings))

    @classmethod
    def competing_unit(cls, settings: Any) -> str:
        """Return `vendor_unit`, or "" if it is known to use other data and another port."""
        return cls.vendor_unit

    @classmethod
    def policy(cls, service: ServiceConfig[Any]) -> Policy:
        """Return the members and the voters, which only remember the position of the data."""
        return Policy(
            members=service.nodes,
            voters=service.voters,
            pinned_to=service.pinned_to,
            flush_timeout=int(service.settings.flush_timeout),
            commit_timeout=int(service.settings.commit_timeout),
        )

    @classmethod
    def report_port(cls, settings: Any) -> int:
        """Return the number of the server's TCP port."""
        return int(settings.port)

    @classmethod
    def worker_settings(cls, settings: SettingsT) -> dict[str, Any]:
        """Return the settings as plain values."""
        values: dict[str, Any] = to_builtins(settings, enc_hook=int)
        return values

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._running: set[ServiceKey] = set()
        """The services that should run. A worker that replaces a lost one must learn that."""
        self._is_starting: dict[ServiceKey, bool] = {}

    async def execute(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Pass an action to the worker."""
        if effect.action is ServiceAction.STOP:
            self._running.discard(service.key)
        elif effect.action not in (ServiceAction.PROBE, ServiceAction.DEMOTE):
            self._running.add(service.key)
        return await super().execute(service, effect)

    def control_groups(self, group: GroupName) -> list[str]:
        """Return nothing, because the loss of the lease must not kill the server (rule 30.8)."""
        return []

    def _configuration(self, service: ServiceConfig[SettingsT], *, may_pause: bool) -> Configure:
        configure = super()._configuration(service, may_pause=may_pause)
        is_starting = self._is_starting.get(service.key, False)
        return replace(configure, should_run=service.key in self._running, is_starting=is_starting)

    def _on_status(self, key: ServiceKey, status: Status) -> None:
        if key not in self.services:
            return
        before = self._statuses.get(key)
        self._statuses[key] = status
        self._is_starting[key] = status.is_starting
        for member in status.summary.members:
            if member.node == self.context.node:
                self.report_details(key, member_details(member, status))
        if before is None or _score(before) != _score(status):
            self.report_score(key, *_score(status))


def _score(status: Status) -> tuple[int, str, int]:
    return status.score, status.score_reason, status.primary_term
