"""`hamgr app rotate-secrets`: replaces the database's passwords and the replaceable secrets.

The application stops meanwhile. A role has only one password, and servers with different keys would
reject each other's cookies.
"""

from collections.abc import Iterator

from msgspec import Struct

from hamgr.admin.operations.execution import OperationError
from hamgr.app import tasks
from hamgr.app.cluster import checks
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.model.records import StopOrder
from hamgr.status.inputs import StatusInputs


class RotateState(Struct, forbid_unknown_fields=True):
    """The checkpoint of a rotation."""

    former_order: StopOrder | None = None


class RotateSteps(StepList["RotateSecrets", RotateState]):
    """The steps of a rotation."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        yield Step("checking the application", self.note_stop_order)
        yield Step(
            "showing the maintenance page", self.stop, undo={"ending the downtime": self.resume}
        )
        yield Step("storing new secrets", self.cluster.setup.rotate_secrets, commit=at_once)
        yield Step("changing the database's passwords", self.set_password)
        yield Step("starting the application, unless it was stopped", self.finish)

    def note_stop_order(self) -> None:
        """Record whether the application is stopped. Refuse if the rotation could not finish."""
        order = self.cluster.downtime.order()
        if order and order.until not in ("", self.request.name):
            raise OperationError(f"`hamgr {order.until}` has not finished", "repeat that first")
        if not self.cluster.database.has_primary():
            raise OperationError("the database has no primary", "see `hamgr status`")
        self.state.former_order = order

    def stop(self) -> None:
        """Stop the servers, services and schedulers."""
        self.cluster.downtime.begin(self.request.name)

    def resume(self) -> None:
        """Undo `stop`."""
        self.cluster.downtime.abandon(self.state.former_order)

    def set_password(self) -> None:
        """Give the database the stored passwords."""
        self.cluster.nodes.call(tasks.SetPassword())

    def finish(self) -> None:
        """End the downtime, also that of an earlier rotation which has failed."""
        order = self.state.former_order
        self.cluster.downtime.abandon(None if order and order.until else order)

    def after_success(self) -> str:
        """Describe the result."""
        return f"{self.request.app} has new secrets"

    def after_undo(self) -> str:
        """Say that the old secrets still work."""
        return "the secrets have not changed"


class RotateSecrets(AppProcedure, frozen=True):
    """Replaces those secrets of an installed application that encrypt no data."""

    name = "app rotate-secrets"
    step_list = RotateSteps
    state_type = RotateState

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped. Otherwise return a warning."""
        checks.require_changeable(inputs, self.app)
        return f"Users cannot work while {self.app} restarts, and may have to log in again."
