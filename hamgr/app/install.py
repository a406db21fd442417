"""`hamgr app install`: runs an application with a new database.

Before these steps run, the command has checked the nodes, and added the `[app]` table and the
secrets to the configuration (`drafts`). The steps then advance the application's *stage*, a value
in the configuration that decides which of its groups exist.

No step needs undoing, because users cannot connect before the data is complete. After a failure the
database keeps running, so that the operator can examine it and repeat the command.
"""

from collections.abc import Iterator
from typing import Any, ClassVar

from msgspec import Struct

from hamgr.admin.operations.procedure import require_no_trial
from hamgr.app import tasks
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.config.apps.application import GROUP_SUFFIXES
from hamgr.config.apps.table import INITIALIZING, RUNNING
from hamgr.status.inputs import StatusInputs


class InstallState(Struct, forbid_unknown_fields=True):
    """The state that an installation saves between its steps."""

    has_new_database: bool = False


class InstallSteps(StepList["InstallApp", InstallState]):
    """The steps of an installation. An adoption and a site recovery use some of them too."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        yield Step("setting up the nodes and starting the database", self.start_database)
        yield Step("initializing the application", self.initialize)
        yield Step("preparing the backups, if any", self.create_repository)
        # Users may connect during this step, so `commit=at_once` makes it irreversible from its
        # start. From here on, a failed step is retried, and a cancellation is ignored.
        yield Step("starting the servers", self.start_servers, commit=at_once)
        yield Step("verifying the result", self.verify)

    def start_database(self) -> None:
        """Set up the application on the nodes, and start its database and shared file system."""
        # Suppress alerts about the unfinished installation. `in_use` lists the groups whose outage
        # must still raise an alert. It is empty, because the application has no users yet.
        self.cluster.setup.announce(in_use=())
        self.cluster.setup.enter_stage(INITIALIZING)
        self.cluster.setup.await_groups("db", "data")

    def initialize(self) -> None:
        """Create and fill the database, unless an earlier installation has left its data."""
        self.cluster.setup.require_same_shipped_files()
        self.state.has_new_database = self.cluster.nodes.call(tasks.InitializeData())

    def create_repository(self) -> None:
        """Create the repository for file backups, because scheduled backups do not create it."""
        if self.cluster.setup.has_backups():
            self.cluster.nodes.call(tasks.CreateRepository())

    def start_servers(self) -> None:
        """Start the whole application, and wait until a request through the proxy succeeds."""
        self.cluster.setup.enter_stage(RUNNING)
        self.cluster.setup.await_groups(*GROUP_SUFFIXES)

    def verify(self) -> None:
        """Wait for the warnings that are normal after a first start to end. Then enable alerts."""
        self.cluster.setup.await_no_problem()
        if self.request.enables_alerts:
            self.cluster.setup.enable_alerts()

    def after_success(self) -> str:
        """Say whether the database was initialized, or kept from an earlier installation."""
        if self.state.has_new_database:
            return "initialized the database"
        return "kept the existing database"

    def after_undo(self) -> str:
        """Tell the operator how to finish the failed installation."""
        return self.if_unfinished()

    def if_unfinished(self) -> str:
        """Tell the operator how to finish the failed installation."""
        return (
            "the installation is not finished; see `hamgr status` and `hamgr app logs`, remove the "
            "cause, and repeat the command"
        )


class InstallApp(AppProcedure, frozen=True):
    """Installs an application whose `[app]` table the command has added to the configuration."""

    name = "app install"
    step_list: ClassVar[type[StepList[Any, Any]]] = InstallSteps
    state_type: ClassVar[type[Struct]] = InstallState
    enables_alerts: bool = False
    """Whether the last step enables alerts. The option --alerts names their receivers."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse while another change of the configuration could still be rolled back."""
        require_no_trial(inputs)
        return ""
