"""`hamgr app reporting`: enables or locks the read-only database login for reporting tools."""

from hamgr.admin.operations.execution import OperationAttempt
from hamgr.admin.operations.procedure import Procedure
from hamgr.app import tasks
from hamgr.app.cluster.calls import NodeCalls
from hamgr.app.cluster.checks import find_application
from hamgr.status.inputs import StatusInputs


class SetReporting(Procedure, frozen=True):
    """The operation that enables or locks the read-only database login for reporting tools.

    It consists of one repeatable task, so an interruption leaves nothing to undo.
    """

    name = "app reporting"
    app: str
    is_open: bool

    def check(self, inputs: StatusInputs) -> str:
        """Refuse an unknown application."""
        find_application(inputs, self.app)
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Enable or lock the read-only login, and return a message with its new state."""
        with run.scope("login"):
            NodeCalls(run, self.app).call(tasks.SetReportingLogin(self.is_open))
        return "the login is open" if self.is_open else "the login is locked"
