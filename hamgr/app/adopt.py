"""`hamgr app adopt`: takes over an application that runs on one machine without hamgr.

This *old installation* keeps serving while hamgr copies its data and tests the *new installation*.
`drafts.adoption` has examined it beforehand. The *cutover* switches users from old to new.

The *stage* in the configuration decides what hamgr runs. RESTARTING starts the database, COPYING
its replicas and the shared files, and TESTING the application servers. TESTED stops those servers
if they need a fresh start. RUNNING starts everything.

Any failure before RUNNING returns users to the old installation. RUNNING is irreversible, because
users can then upload files that the old installation lacks.

A failure at RESTARTING also hands the database back to Debian's unit (RETURNING), and ends at
REMOVED (rule 35.14). From COPYING on, the database can have replicas, so hamgr keeps it.
"""

from collections.abc import Iterator
from contextlib import suppress

from msgspec import Struct

from hamgr.app import tasks
from hamgr.app.install import InstallApp, InstallState, InstallSteps
from hamgr.app.steps import Step, StepList
from hamgr.config.apps.application import GROUP_SUFFIXES
from hamgr.config.apps.table import (
    ADOPTING,
    COPYING,
    CUTOVER_STAGES,
    REMOVED,
    RESTARTING,
    RETURNING,
    RUNNING,
    TESTING,
)
from hamgr.model.errors import HamgrError


class AdoptState(Struct, forbid_unknown_fields=True):
    """The state that an adoption saves between its steps.

    It has no fields, because an adoption keeps its state in the configuration (`StoredAdoption`).
    """


class AdoptSteps(StepList["AdoptApp", AdoptState]):
    """The steps of an adoption."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        install = InstallSteps(self.request, InstallState(), self.cluster, self.save)
        yield Step(
            "restarting the database under hamgr; requests fail until it runs",
            self.take_database,
            undo={
                "checking whether the database runs": self.alert_if_down,
                "returning the database, unless it has replicas": self.return_database,
                "making sure that the old installation runs": self.resume_old,
            },
        )
        yield Step("setting up the nodes and replicating the database", self.replicate_database)
        yield Step("copying the files", self.copy_files)
        yield Step("trying the new servers, without users", self.try_new_servers)
        yield Step(
            "comparing them with the old installation",
            self.compare,
            is_optional=self.request.ignores_differences or self.request.only_tries,
        )
        if self.request.only_tries:
            return
        # The replicas are usually still being copied, and the next step waits for them anyway.
        yield Step("preparing the backups, if any", install.create_repository)
        yield Step("checking that all nodes are ready for the cutover", self.prepare_cutover)
        yield Step(
            "switching over; requests fail until the new installation runs",
            self.stop_old,
            undo={
                "giving up the cutover": self.give_up_cutover,
                "checking the database": self.alert_if_down,
                "starting the old installation": self.resume_old,
            },
        )
        yield Step("opening the new installation", self.open_new, commit=self.is_new_open)
        yield Step("starting the servers", self.await_new)
        yield Step("verifying the result", install.verify)

    def take_database(self) -> None:
        """Restart the existing database server under hamgr, unless an earlier attempt did so."""
        setup = self.cluster.setup
        setup.announce(in_use=(), is_brief=True)
        if setup.stage() not in (COPYING, *CUTOVER_STAGES):
            setup.enter_stage(RESTARTING)
            setup.await_adopted_database()
        self.resume_old()
        setup.announce(in_use=("db",))

    def return_database(self) -> None:
        """Hand the database server back from hamgr to the systemd unit of Debian's package.

        From the stage COPYING on, do nothing, because the server may have replicas by then.
        """
        setup = self.cluster.setup
        if setup.settled_stage() in (RESTARTING, RETURNING):
            # Store the stage RETURNING. On the machine being adopted, hamgr-apps.service reads this
            # stage and starts Debian's unit. `nodes.call` cannot do this work: it needs a running
            # database primary, and the database may be down.
            setup.enter_stage(RETURNING)
            setup.await_returned_database()
            setup.enter_stage(REMOVED)

    def resume_old(self) -> None:
        """Start the systemd units that ran the application before the adoption.

        Either `stop_old` has stopped these units, or they stopped when hamgr restarted their
        database server.
        """
        setup = self.cluster.setup
        if setup.settled_stage() in ADOPTING:
            # Wait without a time limit for the machine being adopted. If we gave up while it is
            # switched off, nothing would start the application's units after it boots.
            setup.await_old_server()
            setup.await_groups("db")
            self.cluster.nodes.call(tasks.ResumeOldInstallation())

    def replicate_database(self) -> None:
        """Start the database's replicas, its connection poolers and the shared file system.

        Then create the database login that the new application servers use.
        """
        self.cluster.setup.enter_stage(COPYING)
        self.cluster.setup.await_groups("db", "data")
        self.cluster.nodes.call(tasks.AddLogin())

    def copy_files(self) -> None:
        """Copy the files while users still work, so that little is left to copy in the downtime."""
        self.cluster.nodes.call(tasks.CopyOldFiles())

    def try_new_servers(self) -> None:
        """Start hamgr's application servers and check their health. Users do not reach them yet."""
        setup = self.cluster.setup
        setup.enter_stage(TESTING)
        setup.await_groups("services", "app")
        setup.await_healthy_servers()

    def compare(self) -> None:
        """Fail if hamgr's application servers differ from the installation being adopted.

        A difference is a missing module (plugin), or a different answer to a test request.
        """
        setup = self.cluster.setup
        found = setup.missing_modules()
        found += self.cluster.nodes.call(tasks.CompareAnswers(setup.tried_nodes()))
        if found:
            raise HamgrError("; ".join(found), "correct that, or give --ignore-differences")

    def prepare_cutover(self) -> None:
        """Verify that users can be switched to hamgr's application servers.

        Each node needs a copy of the database, and the same application version as the machine
        being adopted. Each must also accept the final configuration. Finally, stop the tested
        application servers if they need a fresh start.
        """
        setup = self.cluster.setup
        setup.require_old_version()
        setup.await_replicas()
        setup.test_stage(RUNNING)
        setup.end_trial_of_single_server()

    def stop_old(self) -> None:
        """Stop and disable the installation being adopted, and finish copying its files."""
        self.cluster.nodes.call(tasks.StopOldInstallation())

    def give_up_cutover(self) -> None:
        """Cancel the switch of users to hamgr, by returning to the stage COPYING.

        The machine being adopted reads this stage and starts its original installation again.
        `resume_old` alone could wait forever: its task is queued behind the task of `stop_old`,
        which even SIGKILL cannot end if it hangs on the shared file system.
        """
        setup = self.cluster.setup
        if setup.settled_stage() in CUTOVER_STAGES:
            # Ignore a failure, so that `resume_old` is still tried.
            with suppress(HamgrError):
                setup.enter_stage(COPYING)

    def open_new(self) -> None:
        """Store the stage RUNNING, so that hamgr's proxy takes over the ports that users use."""
        self.cluster.setup.enter_stage(RUNNING)

    def is_new_open(self) -> bool:
        """Return whether `open_new` has stored the stage RUNNING.

        The answer is reliable even after `open_new` has timed out, because `settled_stage` prevents
        a delayed write from succeeding later.
        """
        return self.cluster.setup.settled_stage() == RUNNING

    def await_new(self) -> None:
        """Wait until the application serves users under hamgr.

        If the start fails, allow alerts. The original installation is stopped by now, so users have
        no service.
        """
        try:
            self.cluster.setup.enter_stage(RUNNING)
            self.cluster.setup.await_groups(*GROUP_SUFFIXES)
        except HamgrError:
            self._allow_alerts()
            raise

    def alert_if_down(self) -> None:
        """Allow alerts if the database is down while the adoption is being undone.

        The old installation cannot serve without the database, so the operator must be told.
        """
        if self.cluster.setup.stage() in ADOPTING and not self.cluster.database.has_primary():
            self._allow_alerts()

    def _allow_alerts(self) -> None:
        """Stop treating outages as planned, and enable alerts now instead of in the last step."""
        self.cluster.setup.announce(in_use=GROUP_SUFFIXES)
        if self.request.enables_alerts:
            # Ignore a failure to enable alerts, so that the caller goes on to restore the service.
            with suppress(HamgrError):
                self.cluster.setup.enable_alerts()

    def after_success(self) -> str:
        """Return the success message, which says whether users have been switched over."""
        if self.request.only_tries:
            return "the new servers run without users"
        return "the old installation is disabled, and its files are kept"

    def after_undo(self) -> str:
        """Return the message that the old installation still serves the users."""
        return "the old installation has the users; remove the cause, and repeat the command"

    def if_unfinished(self) -> str:
        """Return a warning that users may have no service, and how to finish or give up."""
        return (
            "users may have no service; see `hamgr status`, remove the cause, and repeat the "
            "command; before the cutover, you can also give up as docs/how-to/adopt.md says"
        )


class AdoptApp(InstallApp, frozen=True):
    """The operation that takes over an application which has so far run without hamgr.

    The command has already stored the facts about that installation in the configuration.
    """

    name = "app adopt"
    step_list = AdoptSteps
    state_type = AdoptState
    only_tries: bool = False
    """Whether to end after testing hamgr's application servers. They keep running, but users stay
    on the installation being adopted."""
    ignores_differences: bool = False
