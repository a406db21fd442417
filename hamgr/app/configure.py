"""`hamgr app configure`, for a change that the application reads only when it starts (rule 35.15).

The trial of an ordinary revision cannot judge such a change, because the running processes still
have the former settings. One operation therefore stores the revision and restarts them.
"""

from collections.abc import Iterator

from msgspec import Struct, field

from hamgr.app.cluster import checks
from hamgr.app.cluster.settings import Baseline
from hamgr.app.steps import AppProcedure, Step, StepList
from hamgr.status.inputs import StatusInputs


class ConfigureState(Struct, forbid_unknown_fields=True):
    """The state that a change of the settings saves between its steps."""

    before: Baseline = field(default_factory=Baseline)


class ConfigureSteps(StepList["ConfigureApp", ConfigureState]):
    """The steps of a change of the settings."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        yield Step("checking the application", self.note_baseline)
        yield Step(
            "updating the nodes",
            self.store,
            undo={
                "restoring the former configuration": self.withdraw,
                "restarting what the change has affected": self.recover,
            },
        )
        # If no server ran, there is nothing to return to, and a repair may take several commands.
        # Settings with which a server answered between its crashes are still better than an undo
        # that does not work.
        before = self.state.before
        is_repair = not before.running or (self._leaves_failing_settings and not before.is_healthy)
        yield Step("restarting the servers and the scheduler", self.restart, is_optional=is_repair)

    @property
    def _leaves_failing_settings(self) -> bool:
        """Whether the operator undoes settings that fail. Their further crashes prove nothing."""
        return self.request.is_undo and self.state.before.is_failing

    def note_baseline(self) -> None:
        """Record what works, so that the change is not blamed for an earlier fault."""
        request = self.request
        self.state.before = self.cluster.settings.baseline(
            request.revision, is_undo=request.is_undo
        )

    def store(self) -> None:
        """Make the proposal the next revision, and fail if that harms what is running."""
        self.cluster.settings.store(self.request.text_hash)
        if not self._leaves_failing_settings:
            self.cluster.settings.watch(self.state.before)

    def restart(self) -> None:
        """Have the processes read the new settings, and fail unless they work."""
        self.cluster.settings.restart(self.state.before)

    def withdraw(self) -> None:
        """Restore the former configuration with its secrets."""
        self.cluster.settings.withdraw(self.request.former_revision)

    def recover(self) -> None:
        """Restart the processes that have failed, or have read the withdrawn settings."""
        self.cluster.settings.recover(self.state.before)

    def after_success(self) -> str:
        """Return the message for a change that stays."""
        return f"{self.request.app} has the new settings"

    def after_undo(self) -> str:
        """Say that the change is not in effect."""
        return f"{self.request.app} has its former settings"

    def if_unfinished(self) -> str:
        """Name the commands that show and correct the settings."""
        return "see `hamgr config history`, and correct the settings with `hamgr app configure`"


class ConfigureApp(AppProcedure, frozen=True):
    """Applies a tested proposal, restarts the application, and goes back if it does not work."""

    name = "app configure"
    step_list = ConfigureSteps
    state_type = ConfigureState
    text_hash: str
    """Identifies the proposal. Its text is no argument, because the status shows arguments."""
    revision: int
    """The revision on which the proposal is based."""
    former_revision: int
    """The revision to return to. It precedes `revision` if the command has copied files first."""
    is_undo: bool = False
    """Whether the proposal returns to earlier settings."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped."""
        checks.require_changeable(inputs, self.app)
        return ""
