"""Stop and restart the processes of an application. Its database and files stay available."""

from hamgr.admin.operations.clone_restart import CloneRestart
from hamgr.admin.operations.execution import OperationAttempt
from hamgr.admin.operations.groups import RestartGroup, StopGroup, start_groups, stop_groups
from hamgr.admin.operations.procedure import Procedure, cluster_of
from hamgr.model.types import GroupName
from hamgr.status.inputs import StatusInputs


class StopApp(Procedure, frozen=True):
    """Stops the application servers and schedulers. Starting the group NAME-app starts both."""

    name = "app stop"
    app: str

    def check(self, inputs: StatusInputs) -> str:
        """Refuse if a group is in maintenance. Otherwise return a warning about the outage."""
        for group in self._groups(inputs):
            StopGroup(group).check(inputs)
        return f"Users cannot work in {self.app} until `hamgr app start`."

    def run(self, run: OperationAttempt) -> str:
        """Stop the groups."""
        return stop_groups(run, self._groups(run.inputs()), scope=f"{self.app}-app")

    def _groups(self, inputs: StatusInputs) -> list[GroupName]:
        jobs = f"{self.app}-jobs"
        return [f"{self.app}-app", *([jobs] if cluster_of(inputs).group(jobs) else [])]


class RestartApp(Procedure, frozen=True):
    """Restarts the servers, one node at a time, and then the services and schedulers."""

    name = "app restart"
    needs_other_nodes = True
    app: str

    def check(self, inputs: StatusInputs) -> str:
        """Refuse if one of the groups could not start again. Otherwise return any warnings."""
        groups = (f"{self.app}-app", *self._single_groups(inputs))
        return " ".join(RestartGroup(group).check(inputs) for group in groups)

    def run(self, run: OperationAttempt) -> str:
        """Restart the application's groups.

        The groups are stopped only while this operation runs, so they start again even if it fails.
        """
        results = [RestartGroup(f"{self.app}-app").run(run)]
        if groups := self._single_groups(run.inputs()):
            stop_groups(run, groups, scope=groups[0], temporary=True)
            results.append(start_groups(run, groups))
        return "; ".join(results)

    def undo(self, run: OperationAttempt) -> str:
        """Undo nothing, and return a message that says how far the restart has come."""
        return CloneRestart(f"{self.app}-app").remainder(run)

    def _single_groups(self, inputs: StatusInputs) -> list[GroupName]:
        specs = (cluster_of(inputs).group(f"{self.app}-{each}") for each in ("services", "jobs"))
        # Skip the groups that depend on NAME-app, because restarting NAME-app restarts them too. An
        # example is NAME-jobs, if the profile sets `single_server`.
        done = cluster_of(inputs).dependents.get(f"{self.app}-app", ())
        return [spec.name for spec in specs if spec and spec.services and spec.name not in done]
