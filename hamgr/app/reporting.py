"""`hamgr app reporting`: opens or locks the read-only login on the database's primary."""

from hamgr.admin.operations.execution import OperationAttempt
from hamgr.admin.operations.procedure import Procedure
from hamgr.app import tasks
from hamgr.app.cluster.calls import NodeCalls
from hamgr.app.cluster.checks import find_application
from hamgr.status.inputs import StatusInputs


class SetReporting(Procedure, frozen=True):
    """Runs one repeatable task, so an interruption leaves nothing to undo."""

    name = "app reporting"
    app: str
    is_open: bool

    def check(self, inputs: StatusInputs) -> str:
        """Refuse an unknown application."""
        find_application(inputs, self.app)
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Change the login."""
        with run.scope("login"):
            NodeCalls(run, self.app).call(tasks.SetReportingLogin(self.is_open))
        return "the login is open" if self.is_open else "the login is locked"
