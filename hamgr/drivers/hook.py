"""The `hook` driver, which runs an operator-supplied command for each action.

Exit status 0 means success. A probe runs the monitor command. Its success shows that the service is
started, but the driver cannot detect the role, nor distinguish a stopped service from a failed one.
See docs/reference/drivers/hook.md.
"""

import asyncio
import re
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec import Struct

from hamgr.adapters.process.client import STARTING_ACTIONS, CommandResult
from hamgr.drivers import escapes
from hamgr.drivers.base import ActionResult, Driver, DriverContext
from hamgr.drivers.installation import InstallationWatch, command_error, executable_error
from hamgr.drivers.protocols import (
    ChangeTest,
)
from hamgr.drivers.settings import ACTIONS, Diagnosis, ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceScored
from hamgr.model.types import SECOND, ObservedState, ServiceAction
from hamgr.options.issues import Issues
from hamgr.options.permissions import unsafe_command
from hamgr.options.values import Command

_CHECKS = ("probe", "monitor")
_COUNTERPARTS = {"start": "stop", "promote": "demote"}
_SCORE = re.compile(r"(?:^|/ )score=(-?\d{1,9})(?= /|$)")
"""Matches the line `score=NUMBER` in `CommandResult.summary`, which joins lines with " / "."""


class HookSettings(Struct, frozen=True, kw_only=True):
    """Keys of a service with `driver = "hook"`."""

    start: Command | None = None
    """Command that starts the service, or its replica if it is promotable. Requires `stop`."""
    stop: Command | None = None
    """Command that stops the service. It must also succeed if the service is not running."""
    promote: Command | None = None
    """Command that makes this node's instance the active one. Requires `demote`."""
    demote: Command | None = None
    """Command that reverses `promote`. It must also succeed if the service is not promoted."""


HookService = ServiceConfig[HookSettings]


def script_escapes(settings: HookSettings) -> Iterator[tuple[str, str]]:
    """Yield each starting script that leaves its work to another manager, and the words that do.

    This reads the shell scripts that the commands name, but not those that they call in turn.
    """
    arguments = (*(settings.start or ()), *(settings.promote or ()))
    for path in (each for each in arguments if each.startswith("/")):
        script = escapes.shell_script(path)
        if words := escapes.container_escape(script) or escapes.other_manager_in_script(script):
            yield path, words


class HookDriver(Driver[HookSettings], ChangeTest[HookSettings]):
    """Runs the configured commands. An action without a command succeeds immediately."""

    settings_type = HookSettings
    supports_promotion = True
    accepts_monitor_command = True
    has_status = False
    change_notice = "the changed command is used from the next action; the service is not restarted"

    @classmethod
    def actions(cls, settings: HookSettings, promotable: bool) -> tuple[str, ...]:
        """Return the actions that have a command."""
        return tuple(action for action in ACTIONS if getattr(settings, action))

    @classmethod
    def validate(cls, services: Sequence[HookService], issues: Issues) -> None:
        """Report incomplete sets of commands."""
        for service in services:
            if not any(issues.rejected((*service.path, key)) for key in (*ACTIONS, "monitor")):
                _validate_commands(service, issues)

    @classmethod
    def test_settings(
        cls, service: HookService, old: HookSettings | None, directory: Path
    ) -> Iterator[Diagnosis]:
        """Yield the commands that an interpreter would not find, or that hamgr would refuse."""
        for action in (*ACTIONS, "monitor"):
            command = _command(service, action) or ()
            if command and (error := command_error(command) or unsafe_command(command)):
                yield Diagnosis(service.key, action, error.cause, error.remedy)

    @classmethod
    def identity(cls, settings: HookSettings) -> Hashable | None:
        """Identify a service by the command that starts or promotes it."""
        return settings.start or settings.promote

    @classmethod
    def survives_kill(cls, settings: HookSettings) -> bool:
        """Return whether a command starts processes outside the group's control group."""
        commands = "\n".join(" ".join(each or ()) for each in (settings.start, settings.promote))
        return bool(escapes.container_escape(commands) or escapes.other_manager(commands))

    @classmethod
    def missing_prerequisites(cls, services: Sequence[HookService]) -> Iterator[Diagnosis]:
        """Yield a diagnosis for each command that cannot be executed on this machine."""
        for service in services:
            for action in (*ACTIONS, "monitor"):
                command = _command(service, action)
                if command and (error := executable_error(command[0])):
                    yield Diagnosis(
                        service.key,
                        "monitor.command" if action == "monitor" else action,
                        error,
                        "install the program on this node and make it executable, or change the "
                        "command in the configuration",
                    )

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._commands: dict[int, int] = {}
        """The runner's command number for each action in progress, by `RunService.run`."""
        self._installation = InstallationWatch(self._installation_error, self.report_score)

    def configure(self, services: Sequence[HookService]) -> None:
        """Replace the services."""
        super().configure(services)
        self._installation.retain(self.services)

    async def start(self) -> None:
        """Start the command runner, and check that new services are installed. Raises OSError."""
        await super().start()
        for key in self.services:
            self._installation.add(key)

    async def close(self) -> None:
        """Abort all actions in progress. Services keep running."""
        self._installation.retain(())
        await super().close()

    async def _installation_error(self, key: ServiceKey) -> str | None:
        settings = self.services[key].settings
        for command in filter(None, (settings.start, settings.promote)):
            with suppress(OSError):  # An unreadable program may still be executable.
                if error := await asyncio.to_thread(executable_error, command[0]):
                    return error
        return None

    def run(self, effect: RunService) -> None:
        """Start the command of an action."""
        service = self.services.get((effect.group, effect.service))
        command = None if service is None else _command(service, effect.action)
        if service is None or command is None:
            asyncio.get_running_loop().call_soon(self.finish, effect, ActionResult(ok=True))
            return
        secrets = {
            f"HAMGR_SECRET_{name.upper()}": value
            for name, value in self.context.secrets.values(service).items()
        }
        self._commands[effect.run] = self.context.runner.start(
            command,
            self.context.environment(effect) | secrets,
            effect.timeout / SECOND,
            partial(self._on_exit, effect),
            group=effect.group if effect.action in STARTING_ACTIONS else "",
            repeatable=effect.action not in STARTING_ACTIONS,
        )

    def cancel(self, run: int) -> None:
        """Kill the command of an action, including its process group."""
        if run in self._commands:
            self.context.runner.cancel(self._commands[run])

    def _on_exit(self, effect: RunService, result: CommandResult) -> None:
        del self._commands[effect.run]
        state = ObservedState.UNKNOWN
        if effect.action not in _CHECKS:
            if result.is_absent:
                state = ObservedState.ABSENT
        elif result.ok:
            state = ObservedState.STARTED
            self._post_score(effect, result.summary)
        ok = result.ok or effect.action == ServiceAction.PROBE
        self.finish(effect, ActionResult(ok, state, result.reason))

    def _post_score(self, effect: RunService, output: str) -> None:
        # Not kept for replay: only a later monitor run can show that the score is still valid.
        if scores := _SCORE.findall(output):
            self.context.post(
                ServiceScored(group=effect.group, service=effect.service, score=int(scores[-1]))
            )


def _command(service: HookService, action: str) -> Command | None:
    if action in _CHECKS:
        return None if service.monitor is None else service.monitor.command
    command: Command | None = getattr(service.settings, action)
    return command


def _validate_commands(service: HookService, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    for action, counterpart in _COUNTERPARTS.items():
        if getattr(settings, action) and not getattr(settings, counterpart):
            issues.error(
                (*path, counterpart),
                f"is missing; hamgr must undo {action} before another node takes over, so "
                f"write {counterpart} = ...",
            )
    if service.monitor is not None and not service.monitor.command:
        issues.error(
            (*path, "monitor", "command"), 'is missing; write command = "/usr/local/lib/app/check"'
        )
    if service.promotable and not (settings.start and settings.promote):
        issues.error(
            (*path, "promotable"),
            "a promotable service is started on every node and promoted on one; "
            "write start, stop, promote and demote",
        )
    if not (HookDriver.actions(settings, service.promotable) or service.monitor):
        issues.error(path, "has no commands; write start and stop, promote and demote, or monitor")
