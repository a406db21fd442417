"""Advances an installation from stage to stage, and waits for the groups that each stage starts.

The *stage* is a value in the configuration that decides which of an application's groups exist.
"""

import math
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hamgr.admin.changes.configuration import ConfigClient
from hamgr.admin.changes.proposal import propose
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import is_down
from hamgr.admin.operations.revision import (
    applied_record,
    await_revision,
    settled_record,
    store_revision,
    valid_config,
)
from hamgr.admin.provision import files
from hamgr.app import edits
from hamgr.app.cluster.checks import reports, running_on
from hamgr.app.health import check_server
from hamgr.app.secrets import secrets_key
from hamgr.client.database import describe
from hamgr.config.apps.application import GROUP_SUFFIXES, Application
from hamgr.config.apps.table import RUNNING, TESTED
from hamgr.config.revisions import split_header
from hamgr.model.types import GroupName, InstanceState, RequestKind
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode
from hamgr.status.services import RUNNING_STATES

SETTLE_S = 60.0
"""How long to wait after a start for health checks to pass and for warnings to end."""
FAILURES_MAX = 3
ADOPTED_START_SHARE = 0.2
"""The fraction of a step's timeout within which an adopted database must start under hamgr. With
the default timeout, this is 2 minutes."""
FIRST_INSTALLATION_S = 6 * 3600
"""An installation or adoption counts as planned work for at most this time. The limit is generous,
because an adoption has to copy all data."""


@dataclass(frozen=True)
class SetupActions:
    """The actions of one application's installation. The methods raise HamgrError."""

    run: OperationAttempt
    name: str

    def stage(self) -> str:
        """Return the installation's stage, as this node has last read it."""
        return self._application().state.stage

    def has_backups(self) -> bool:
        """Return whether the application has a `backup` table."""
        return self._application().backup is not None

    def announce(self, *, in_use: Collection[str], is_brief: bool = False) -> None:
        """Mark the installation as planned work, which delays alerts about its unfinished parts.

        `in_use` has the suffixes, such as "db", of the groups that users already depend on. An
        outage of these groups still raises an alert. The mark expires after FIRST_INSTALLATION_S,
        or with `is_brief` after the timeout of one step.
        """
        unused = tuple(f"{self.name}-{each}" for each in GROUP_SUFFIXES if each not in in_use)
        within_s = self.run.timeout_s if is_brief else FIRST_INSTALLATION_S
        self.run.save(unused=unused, setup_until=int(time.time() + within_s))

    def enter_stage(self, stage: str) -> None:
        """Store `stage` in the configuration, and wait until all running nodes have applied it."""

        def change(text: str) -> str:
            # Never go back from the stage RUNNING. If two commands install the same application,
            # the second would otherwise stop the servers that the first has opened to users.
            if stage != RUNNING and valid_config(text).application(self.name).is_installed:
                raise OperationError(f"{self.name} is installed already", "see `hamgr status`")
            return edits.with_stage(text, self.name, stage)

        self._apply(change)

    def settled_stage(self) -> str:
        """Return the installation's stage, after making sure that no delayed write can change it.

        Unlike `stage`, this is reliable after a write of the configuration has timed out.
        """
        return valid_config(settled_record(self.run).document).application(self.name).state.stage

    def test_stage(self, stage: str) -> None:
        """Have each node verify that it has the software, ports and addresses for a stage."""
        record = applied_record(self.run.run_dir)
        text = edits.with_stage(split_header(record.document).document, self.name, stage)
        client = OperationClient(self.run)
        record, _ = propose(client, record, text, valid_config(text).node)
        client.amend(record, proposal=None)

    def enable_alerts(self) -> None:
        """Enable alerts, by setting `alerts.urls_file` to the file from the option --alerts."""
        self._apply(edits.with_alerts)

    def rotate_secrets(self) -> None:
        """Generate and store new secrets, and wait until the running nodes have them.

        If the same operation calls this again, the secrets of its first call are kept.
        """

        def change(text: str) -> str:
            key = secrets_key(valid_config(text))
            return edits.with_rotated_secrets(text, self.name, key, self.run.id)

        # A node overwrites its copy of the secrets' key before it saves the new revision. After a
        # rotation of the cluster key, a crash in between would leave it unable to read its secrets.
        self._apply(lambda text: edits.with_sealed_key(text, secrets_key(valid_config(text))))
        self._apply(change)

    def end_database_sessions(self) -> None:
        """Have each member of the database end the sessions of the logins that hamgr manages."""
        self._apply(lambda text: edits.with_changed_passwords(text, self.name, self.run.id))

    def await_ended_sessions(self) -> None:
        """Fail unless each member of the database confirms `end_database_sessions`.

        Wait up to SETTLE_S for the members that run. One that is stopped or unreachable fails this
        at once. Even a fenced one does, because it would start with the former passwords.
        """
        nodes = self._application().nodes

        def obstacle(inputs: StatusInputs) -> str:
            found = reports(inputs, self.name)
            tried = {node for node, each in found.items() if each.sessions_ended_for == self.run.id}
            late = ", ".join(n for n in nodes if n not in tried and not is_down(inputs, n))
            return f"waiting for {late} to end the former database sessions" if late else ""

        self.run.poll(obstacle, min(self.run.timeout_s, SETTLE_S))
        confirmed = {
            node
            for node, each in reports(self.run.inputs(), self.name).items()
            if each.sessions_ended_for == self.run.id and not each.must_end_sessions
        }
        if others := ", ".join(node for node in nodes if node not in confirmed):
            raise OperationError(
                f"the secrets have changed, but the former database passwords may still work on "
                f"{others}, where the database is stopped, unreachable or behind"
            )

    def revert_local_code(self, target: float) -> None:
        """Have each node set aside what `writable_code` has gained since a Unix time."""
        if self._application().profile.writable_code:
            self._apply(lambda text: edits.with_restore(text, self.name, self.run.id, target))

    def await_groups(self, *suffixes: str) -> None:
        """Wait until the application's groups with these suffixes run.

        If "proxy" is among them, also wait until the application's URL passes the health check.
        """
        app = self._application()
        groups = [*map(app.group, suffixes)]
        self._clear_failures(groups)
        self.run.require(partial(missing_group, app, groups, needs_all=True))

    def await_old_server(self) -> None:
        """Wait, without a time limit, until the agent on the machine being adopted answers."""
        node = self._application().old_server
        absent = f"the old installation is on {node}, which does not answer; start that node"
        self.run.poll(lambda inputs: "" if node in inputs.agents else absent, math.inf)

    def await_adopted_database(self) -> None:
        """Wait for the database's first start under hamgr, during which users have no service."""
        app = self._application()
        group = app.group("db")
        self._clear_failures([group])
        # Wait only for a short time. The database's driver retries a failed start forever, so a
        # timeout is the only sign that the start has failed.
        within_s = self.run.timeout_s * ADOPTED_START_SHARE
        if cause := self.run.poll(partial(missing_group, app, [group], needs_all=True), within_s):
            groups = (each for each in build_status(self.run.inputs()).groups if each.name == group)
            errors = (row.problem or row.last_error for each in groups for row in each.services)
            cause = next(filter(None, errors), cause)
            raise OperationError(
                f"the database has not started under hamgr within {within_s:.0f} s: {cause}",
                "if it only needs more time, raise --timeout",
            )

    def await_returned_database(self) -> None:
        """After a failed adoption, wait until the original installation runs without hamgr."""
        node = self._application().old_server
        # Stop marking the adoption as planned work. The mark would suppress the alert if Debian's
        # unit fails to start the database.
        self.run.save(setup_until=0)
        self.await_old_server()

        def obstacle(inputs: StatusInputs) -> str:
            report = reports(inputs, self.name).get(node)
            if report and report.problems:
                return f"{node}: {report.problems[0]}"
            return "" if report and report.is_returned else f"{node} starts its own database server"

        self.run.require(obstacle)

    def await_healthy_servers(self) -> None:
        """Wait until each application server passes the profile's health check."""
        app = self._application()

        def obstacle(inputs: StatusInputs) -> str:
            active = running_on(inputs, app.group("app")) if app.profile.single_server else []
            errors = (check_server(app, node) for node in active or app.server_nodes)
            return next(filter(None, errors), "")

        if cause := self.run.poll(obstacle, min(self.run.timeout_s, SETTLE_S)):
            raise OperationError(cause, "see `hamgr app logs`, and correct the profile")

    def tried_nodes(self) -> tuple[str, ...]:
        """Return the nodes on which an adoption is testing the application. Fail if none is."""
        nodes = running_on(self.run.inputs(), f"{self.name}-app")
        if not nodes:
            raise OperationError("no new server runs", "see `hamgr app logs`")
        return tuple(nodes)

    def missing_modules(self) -> list[str]:
        """Return a message for each node that lacks modules which the adopted application uses."""
        return [
            f"{node} lacks the modules {', '.join(report.missing_modules)}"
            for node, report in sorted(reports(self.run.inputs(), self.name).items())
            if report.missing_modules
        ]

    def require_old_version(self) -> None:
        """Refuse if a node's application version differs from that on the machine being adopted."""
        old_server = self._application().old_server
        found = reports(self.run.inputs(), self.name)
        old = found[old_server].version if old_server in found else ""
        for node, report in found.items():
            if old and report.version != old:
                raise OperationError(
                    f"{node} has the version {report.version or 'unknown'}, and {old_server} {old}",
                    "install the old server's version on all nodes",
                )

    def end_trial_of_single_server(self) -> None:
        """Stop the application server that an adoption has tested, if it needs a fresh start.

        There are two such cases. With `single_server`, the process caches data, and would miss the
        changes that users still make through the original installation. In a one-node cluster, the
        process may use paths that are replaced when users switch over.
        """
        group = f"{self.name}-app"

        def obstacle(inputs: StatusInputs) -> str:
            is_running = inputs.nodes_running(group) or inputs.group_plan(group).grants
            return f"{group} is stopping" if is_running else ""

        app = self._application()
        has_old_paths = any(each.path for each in app.profile.directory.values()) or any(
            not path.startswith(f"{app.directory}/") for path in app.templates
        )
        if app.profile.single_server or (app.is_tried_in_place and has_old_paths):
            self.enter_stage(TESTED)
            self.run.require(obstacle)

    def await_replicas(self) -> None:
        """Wait until the database runs without a problem on each of its nodes.

        Fail if copying the data to the replicas makes no progress for `run.timeout_s` seconds.
        """
        group = f"{self.name}-db"

        def obstacle(inputs: StatusInputs) -> str:
            groups = (each for each in build_status(inputs).groups if each.name == group)
            rows = (row for each in groups for row in each.services if row.role)
            late = {row.node for row in rows if row.problem or row.state not in RUNNING_STATES}
            if not late:
                return ""
            summaries = inputs.agent.databases.get(group, {}).values() if inputs.agent else ()
            members = (each for summary in summaries for each in summary.members)
            states = (f"{each.node} is {describe(each)}" for each in members if each.node in late)
            cause = f"the database has no copy on {', '.join(sorted(late))} yet"
            return "; ".join((cause, *states))

        self.run.await_progress(obstacle)

    def await_no_problem(self) -> None:
        """Wait until the status shows no problem of the application, or SETTLE_S has passed."""
        app = self._application()
        within_s = min(self.run.timeout_s, SETTLE_S)
        text = "waiting for the first checks and backups"
        self.run.poll(lambda inputs: text if problems_of(app, inputs) else "", within_s)

    def require_same_shipped_files(self) -> None:
        """Refuse if the nodes disagree about the initial content of the shared directories.

        A new shared directory is filled from the software installed on the database primary's node.
        A file that exists only on another node would be left out.
        """
        app = self._application()
        nodes: dict[str, list[str]] = {}
        for node, report in sorted(reports(self.run.inputs(), self.name).items()):
            if report.shipped:
                nodes.setdefault(report.shipped, []).append(node)
        if len(nodes) > 1 and not app.state.profile:
            sides = " than on ".join(", ".join(each) for each in nodes.values())
            raise OperationError(
                f"{' or '.join(app.shipped_paths.values())} has other files on {sides}",
                "give all nodes the files with which the application is to start, and run "
                "`systemctl start hamgr-apps` on each",
            )

    def _clear_failures(self, groups: Collection[GroupName]) -> None:
        for group in failed_groups(self.run.inputs(), groups):
            self.run.request(f"clearing the failures of {group}", RequestKind.CLEAR, group=group)

    def _application(self) -> Application:
        return applied_application(self.run, self.name)

    def _apply(self, change: Callable[[str], str]) -> None:
        await_revision(self.run, store_revision(self.run, change))
        for node, status in self.run.inputs().agents.items():
            if refusal := status.process.config_refused:
                raise OperationError(f"{node} has rejected the revision: {refusal}")


class OperationClient(ConfigClient):
    """The client through which an operation changes the configuration.

    While an operation runs, the agent refuses changes that lack that operation's ID.
    """

    def __init__(self, run: OperationAttempt) -> None:
        super().__init__(run.run_dir, Path(files.CONFIG), operation=run.id)
        self._run = run

    def inputs(self) -> StatusInputs:
        """Return the current status of all agents that answer."""
        # Save the unchanged checkpoint to show the agent that this process is alive. Testing a
        # configuration on all nodes can take minutes, and the agent kills a silent operation.
        self._run.save()
        return self._run.inputs()


def applied_application(run: OperationAttempt, name: str) -> Application:
    """Return the application `name` from the applied configuration. Raises OperationError."""
    config = valid_config(applied_record(run.run_dir).document)
    if name not in config.app:
        raise OperationError(f"the configuration has no application {name}", "repeat the command")
    return config.application(name)


def failed_groups(inputs: StatusInputs, groups: Collection[GroupName]) -> list[GroupName]:
    """Return the groups with a recorded failure, which delays a start until it is cleared."""
    rows = (row for row in build_status(inputs).groups if row.name in groups)
    return [row.name for row in rows if any(each.last_error for each in row.services)]


def problems_of(app: Application, inputs: StatusInputs) -> list[str]:
    """Return the problems of the application, as `hamgr status` words them."""
    own = (app.name, *map(app.group, GROUP_SUFFIXES))
    return [each.message for each in build_status(inputs).problems if each.about.group in own]


def missing_group(
    app: Application, groups: Collection[GroupName], inputs: StatusInputs, *, needs_all: bool
) -> str:
    """Return why one of `groups` is not ready yet, or "" if all are.

    A clone group, which runs on several nodes, is ready once it runs on one node. With `needs_all`,
    it must run on all of its nodes that are up. Raises OperationError if a service keeps failing.
    """
    status = build_status(inputs)
    rows = [row for row in status.groups if row.name in groups]
    if app.is_installed and any(inputs.group_plan(row.name).stop for row in rows):
        return ""
    for row in rows:
        spec = inputs.spec.group(row.name) if inputs.spec else None
        nodes = spec.nodes if spec and spec.clone and needs_all else ()
        if row.active and all(node in row.active or is_down(inputs, node) for node in nodes):
            continue
        for each in row.services:
            if each.state is InstanceState.BLOCKED or (each.failures or 0) >= FAILURES_MAX:
                cause = f"{row.name}/{each.name} fails on {each.node}: {each.last_error}"
                raise OperationError(cause, "see `hamgr app logs`")
        for node, report in reports(inputs, app.name).items():
            if report.problems:
                return f"{node}: {report.problems[0]}"
        return f"{row.name} is starting"
    served = {
        each.about.group for each in status.met if each.code is ProblemCode.END_TO_END_FAILING
    }
    if app.group("proxy") in groups and served.isdisjoint(groups):
        return f"{app.url} does not pass the profile's health check yet"
    return ""
