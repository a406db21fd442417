"""`hamgr app rotate-secrets`: replaces the database passwords and other generated secrets.

The application is stopped on all nodes meanwhile. Changing one node at a time would not work: a
database role has only one password, and servers with different keys reject each other's cookies.

A member of the database gets the new passwords only through replication, so one that is absent
keeps the former ones. The operation then fails, but only at its end: a refusal at the beginning
would leave a leaked password valid on the primary for as long as any node is down.
"""

from collections.abc import Iterator

from msgspec import Struct

from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.procedure import is_down, managed_group
from hamgr.app import tasks
from hamgr.app.cluster import checks
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.model.records import StopOrder
from hamgr.status.inputs import StatusInputs


class RotateState(Struct, forbid_unknown_fields=True):
    """The state that a rotation of the secrets saves between its steps."""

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
        yield Step("ending the former database sessions", self.cluster.setup.end_database_sessions)
        yield Step("starting the application, unless it was stopped", self.finish)
        # This step is the last, so that a lagging replica does not keep the application stopped.
        yield Step("verifying that the former sessions have ended", self.verify)

    def note_stop_order(self) -> None:
        """Record whether the application is stopped already, so that it stays stopped afterwards.

        Refuse if another command is unfinished, or if the database has no primary on which to
        change the passwords.
        """
        order = self.cluster.downtime.order()
        if order and order.until not in ("", self.request.name):
            raise OperationError(f"`hamgr {order.until}` has not finished", "repeat that first")
        if not self.cluster.database.has_primary():
            raise OperationError("the database has no primary", "see `hamgr status`")
        self.state.former_order = order

    def stop(self) -> None:
        """Stop the application on all nodes. Its database keeps running."""
        self.cluster.downtime.begin(self.request.name)

    def resume(self) -> None:
        """Start the application again, unless it was stopped before this operation."""
        self.cluster.downtime.abandon(self.state.former_order)

    def set_password(self) -> None:
        """Change the passwords of the database's logins to the newly stored ones."""
        self.cluster.nodes.call(tasks.SetPassword(ends_sessions=True))

    def finish(self) -> None:
        """Start the application, unless the operator had stopped it before the rotation.

        An application that was left stopped by a failed rotation does start.
        """
        order = self.state.former_order
        self.cluster.downtime.abandon(None if order and order.until else order)

    def verify(self) -> None:
        """Fail if any member of the database may have a former password or session."""
        self.cluster.setup.await_ended_sessions()

    def after_success(self) -> str:
        """Return the message for a successful rotation."""
        return f"{self.request.app} has new secrets"

    def after_undo(self) -> str:
        """Say that the old secrets still work."""
        return "the secrets have not changed"


class RotateSecrets(AppProcedure, frozen=True):
    """The operation that replaces an application's secrets, except those that may encrypt data."""

    name = "app rotate-secrets"
    step_list = RotateSteps
    state_type = RotateState

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped. Otherwise return a warning."""
        checks.require_changeable(inputs, self.app)
        text = f"Users cannot work while {self.app} restarts, and may have to log in again."
        database = managed_group(inputs, f"{self.app}-db")
        if absent := ", ".join(node for node in database.nodes if is_down(inputs, node)):
            text += (
                f" The former database passwords will stay valid on {absent}, which is down, so "
                "the command will fail after it has replaced them on the other nodes."
            )
        return text
