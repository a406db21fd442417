"""The actions with which `app.growth` grows a cluster to three nodes, or shrinks it to one.

While the number of nodes changes, the cluster is *pinned* to one node, which alone runs all servers
and database primaries. An *idle* node is in the configuration, but has no vote and runs no group. A
*member* is a node that is not idle. The *plan* is the leader's record of its decisions, including
the list of voters.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from hamgr.admin.changes.moved_copies import growth_progress, needed_copies
from hamgr.admin.changes.proposal import absence, propose
from hamgr.admin.nodes import ensemble
from hamgr.admin.operations.clone_restart import RETRY_S
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.groups import start_obstacle, stop_groups
from hamgr.admin.operations.revision import (
    applied_record,
    await_revision,
    settled_record,
    store_revision,
    valid_config,
)
from hamgr.admin.provision import zookeeper
from hamgr.app import node_edits
from hamgr.app.cluster.checks import reports
from hamgr.app.cluster.setup import FIRST_INSTALLATION_S, SETTLE_S, OperationClient, SetupActions
from hamgr.client.database import describe
from hamgr.config.apps.application import DATABASE, GROUP_SUFFIXES, Application
from hamgr.config.diff import voters
from hamgr.config.revisions import split_header
from hamgr.config.schema import Config
from hamgr.drivers.replicated_directory.growth_state import GrowthPhase
from hamgr.model.database.state import State
from hamgr.model.database.summary import Summary
from hamgr.model.types import GroupName, NodeName, RequestKind
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs

STOPPED_S = 60.0
"""The time limit, in seconds, for stopping the applications when their files are switched between
local and replicated storage. It is short, because users have no service meanwhile."""
ABSENT_MEMBER_S = 15.0
BUSY_MEMBER_S = 120.0
"""How many seconds a restarted database on the first node may wait during the copy, for a new
member that is down and for one that is still restarting. Users have no service meanwhile."""
RELOAD_S = 10.0
REPORT_S = 20.0
"""How many seconds to wait for the nodes to report the state of a replicated directory after it has
been stopped or started."""


@dataclass(frozen=True)
class MemberActions:
    """The actions that grow a cluster to three nodes or shrink it to one. They raise HamgrError."""

    run: OperationAttempt

    # ---- From one node to three

    def test_growth(self, witness: NodeName, vip: str) -> None:
        """Wait until all nodes are online, and have each test the final three-node configuration.

        The configuration is not applied. The test is skipped if an earlier attempt has already
        added the new nodes as voters.
        """
        self._announce()
        if len(voters(self._config())) > 1:
            return
        self.run.require(self._absent_node)
        record = applied_record(self.run.run_dir)
        text = node_edits.with_members(split_header(record.document).document, witness)
        text = node_edits.without_pin(text, vip)
        client = OperationClient(self.run)
        record, _ = propose(client, record, text, valid_config(text).node)
        client.amend(record, proposal=None)

    def await_independence(self) -> None:
        """Wait until the databases on one node can commit without the other nodes.

        That node is `stored.pinned_to`, which serves alone while nodes are added or removed.
        """
        node = self._config().stored.pinned_to

        def obstacle(inputs: StatusInputs) -> str:
            if node not in inputs.agents:
                return f"{node} does not answer"
            for group, service in inputs.expected.databases:
                summary = _summary(inputs, node, group, service)
                is_primary = any(
                    each.node == node and each.state is State.PRIMARY for each in summary.members
                )
                if summary.needs_peers or not is_primary:
                    return f"{group} does not work on {node} alone yet"
            return ""

        # Skip the wait while the other nodes only receive data (`copy_only`), because no commit
        # depends on them. Waiting could also prevent their removal: if they are down, a restarted
        # Galera server may be unable to become the primary until they are removed.
        if not self._config().stored.copy_only:
            self.run.require(obstacle)

    def add_members(self, witness: NodeName) -> None:
        """Store a configuration that makes the new nodes set up the applications and copy data."""
        self._apply(partial(node_edits.with_members, witness=witness))

    def await_copies(self) -> None:
        """Wait until the added nodes have the original node's software and nearly all its data.

        Fail early if the first node's database waits for the new nodes, so that `abandon_copies`
        lets it serve again.
        """
        stored = self._config().stored
        waiting_since: dict[tuple[GroupName, float], float] = {}

        def obstacle(inputs: StatusInputs) -> str:
            nonlocal waiting_since
            now = time.monotonic()
            waits = _waits_for_members(inputs, stored.pinned_to)
            waiting_since = {each: waiting_since.get(each, now) for each in waits}
            for (group, limit_s), since in waiting_since.items():
                if now - since > limit_s:
                    raise OperationError(
                        f"{group} has restarted on {stored.pinned_to}, and could not serve users "
                        "while it waited for the new nodes"
                    )
            return self._absent_node(inputs) or self._copying(inputs)

        if stored.copy_only:
            self.run.await_progress(obstacle)

    def abandon_copies(self) -> None:
        """Undo `add_members`, so that the new nodes stop receiving data.

        Do nothing if an earlier attempt has already called `keep_copies`, because the applications
        may then depend on the files on the new nodes.
        """
        if self._settled().stored.copy_only:
            self._apply(node_edits.without_members)

    def keep_copies(self) -> None:
        """Allow each application's directory to become a replicated directory at its next start.

        From then on, the files on the new nodes may be in use. Only `drop_members`, which stops the
        applications first, can then remove those nodes safely.
        """
        self._apply(node_edits.with_shared_files)

    def give_votes(self) -> None:
        """Make both new nodes voters, first in ZooKeeper's ensemble and then in hamgr.

        Both are added in one change, because with two voters the failure of either would stop the
        cluster (rule 23.7).
        """
        nodes = voters(self._config())
        self._set_servers(nodes)
        self.run.request("changing the voters", RequestKind.VOTERS, RETRY_S, voters=nodes)

    def share_files(self) -> None:
        """Restart each application that has yet to switch to replicated files or new settings."""
        for app in self._config().applications.values():
            with self.run.scope(app.name):
                if self.run.remember("due", partial(self._await_switch, app)):
                    self._restart([app], lambda: None)
                if cause := self.run.poll(partial(self._unshared, app), REPORT_S):
                    raise OperationError(cause)

    def open_nodes(self, vip: str) -> None:
        """Allow the groups to run on the new nodes too, and wait until they have started.

        `vip` is a new virtual IP address for the application, or "".
        """
        self._announce()
        self._apply(partial(node_edits.without_pin, vip=vip))
        for name in self._config().applications:
            SetupActions(self.run, name).await_groups(*GROUP_SUFFIXES)

    def verify(self) -> None:
        """Wait until the status shows no problem, and fail if any remains after SETTLE_S."""
        config = self._config()
        first = next(iter(config.node))
        for app in config.applications.values():
            if _summary(self.run.inputs(), first, app.group("db"), DATABASE).arbitrator:
                # Restart the database on the original node, once the status shows no problems. With
                # an arbitrator (a voter without data), Galera needs longer timeouts, which MariaDB
                # reads only when it starts.
                self.run.poll(_problems, SETTLE_S)
                with self.run.scope(app.name):
                    self.run.require(partial(_missing_vote, first, app.group("db")))
                    RestartDatabase(app.group("db"), first).run(self.run)
        if remaining := self.run.poll(_problems, min(self.run.timeout_s, SETTLE_S)):
            raise OperationError(remaining, "see `hamgr status`")

    # ---- From three nodes to one

    def is_pinned(self) -> bool:
        """Return whether the configuration restricts all servers and primaries to one node.

        The answer is reliable even after `pin` has timed out, because `_settled` prevents a delayed
        write from succeeding later.
        """
        return bool(self._settled().stored.pinned_to)

    def gather(self, node: NodeName) -> None:
        """Move each group that is active on only one node, such as a database, to `node`."""
        self._announce()
        for group in self._config().group:
            holder = self.run.inputs().group_plan(group).holder
            if holder and holder.node != node:
                kind = RequestKind.SWITCHOVER
                self.run.request(f"moving {group}", kind, RETRY_S, group=group, node=node)

    def pin(self, node: NodeName) -> None:
        """Restrict all servers and primaries to `node`, or lift that restriction if it is ""."""
        self._apply(partial(node_edits.with_pin, node=node))

    def drop_members(self) -> None:
        """Remove all nodes from the groups, except the one node that is to remain.

        Applications with replicated files are stopped during this change, and then started again.
        """

        def sharing() -> str:
            config = self._config()
            apps = () if config.stored.copy_only else config.applications.values()
            names = [app.name for app in apps if app.has_replicated_files]
            if names:
                # Give running HTTP requests time to finish. The previous step has reloaded the
                # proxy, and the process from before the reload may still be handling requests.
                # Stopping the applications does not wait for those requests, so they would fail.
                self.run.poll(lambda _: "waiting for running requests", RELOAD_S)
            return " ".join(names)

        def drop() -> None:
            if cause := self.run.poll(self._needed_copy, REPORT_S):
                raise OperationError(cause)
            try:
                self._apply(node_edits.without_members)
            except OperationError:
                # Make sure that the failed write of the configuration cannot still succeed. The
                # applications start again next, and a late write would remove replicas of their
                # files while they are in use.
                self._settled()
                raise

        names = self.run.remember("sharing", sharing).split()
        self._restart([*map(self._config().application, names)], drop)

    def are_dropped(self) -> bool:
        """Return whether `drop_members` has stored a configuration with only one voter.

        The answer is reliable even after a timeout, because `_settled` prevents a delayed write
        from succeeding later.
        """
        return len(voters(self._settled())) == 1

    def take_votes(self) -> None:
        """Remove both leaving nodes from the voters, first in hamgr and then in ZooKeeper."""
        nodes = voters(self._config())
        self.run.request("changing the voters", RequestKind.VOTERS, RETRY_S, voters=nodes)
        self._set_servers(nodes)

    def _set_servers(self, nodes: Sequence[NodeName]) -> None:
        config = self._config()
        if numbers := {n for node in nodes if (n := zookeeper.server_id(config, node))}:
            self.run.require(lambda _: ensemble.try_members(config, numbers))

    def _restart(self, apps: Sequence[Application], meanwhile: Callable[[], None]) -> None:
        """Stop the groups that use the files of `apps`, call `meanwhile`, and start them again.

        The groups are started even if the stop or `meanwhile` fails.
        """
        run = self.run
        known = self._config().group
        names = [name for app in apps for name in _users_of_files(app) if name in known]
        if not names:
            meanwhile()
            return
        timeout_s = run.timeout_s
        run.save(planned_until=int(time.time() + 2 * STOPPED_S))
        try:
            run.timeout_s = min(timeout_s, STOPPED_S)
            stop_groups(run, names, names[0], temporary=True)
            run.remember("while stopped", meanwhile)
        finally:
            run.timeout_s = timeout_s
            run.request("starting the application", RequestKind.START, groups=tuple(names))
        run.require(partial(start_obstacle, names=names))
        run.save(restarting={})

    def _await_switch(self, app: Application) -> str:
        """Wait until the new nodes have nearly all files, so that a restart will be brief.

        Return the reason why the application needs a restart, or "" if it needs none.
        """
        self.run.await_progress(lambda _: "; ".join(self._missing_files(app)))
        inputs = self.run.inputs()
        is_outdated = any(each.needs_restart for each in reports(inputs, app.name).values())
        return self._unshared(app, inputs) or ("it has new settings" if is_outdated else "")

    def _absent_node(self, inputs: StatusInputs) -> str:
        causes = ((node, absence(inputs.agents.get(node))) for node in self._config().node)
        return "; ".join(f"{node} {cause}" for node, cause in causes if cause)

    def _copying(self, inputs: StatusInputs) -> str:
        config = self._config()
        causes: list[str] = []
        for app in config.applications.values():
            causes += _unequal_software(inputs, app, config.stored.pinned_to)
            causes += _missing_replicas(inputs, app, config.stored.pinned_to)
            causes += self._missing_files(app)
        return "; ".join(causes)

    def _missing_files(self, app: Application) -> Iterator[str]:
        phase, detail = self._files(app)
        if phase is GrowthPhase.COPYING:
            yield detail or f"{app.files} is being copied"

    def _unshared(self, app: Application, _: StatusInputs) -> str:
        phase, detail = self._files(app)
        return "" if phase is GrowthPhase.DONE else detail or f"{app.files} is not shared yet"

    def _files(self, app: Application) -> tuple[GrowthPhase, str]:
        if not app.has_replicated_files:
            return GrowthPhase.DONE, ""
        read = OperationClient(self.run).attributes
        found = growth_progress(app.files, self._config().stored.pinned_to, read)
        return found.phase, found.detail

    def _needed_copy(self, inputs: StatusInputs) -> str:
        text = applied_record(self.run.run_dir).document
        old = valid_config(text)
        new = valid_config(node_edits.without_members(text))
        read = OperationClient(self.run).attributes
        return next(needed_copies(old, new, [*inputs.agents], read), "")

    def _announce(self) -> None:
        self.run.save(setup_until=int(time.time() + FIRST_INSTALLATION_S))

    def _config(self) -> Config:
        return valid_config(applied_record(self.run.run_dir).document)

    def _settled(self) -> Config:
        return valid_config(settled_record(self.run).document)

    def _apply(self, change: Callable[[str], str]) -> None:
        """Edit the configuration's text with `change`, store it, and wait for the nodes.

        Fail if a voter rejects the revision. Nodes without a vote run nothing, so they are ignored.
        """
        await_revision(self.run, store_revision(self.run, change))
        for node, status in self.run.inputs().agents.items():
            if status.process.config_refused and node in voters(self._config()):
                refusal = status.process.config_refused
                raise OperationError(f"{node} has rejected the revision: {refusal}")


def _users_of_files(app: Application) -> list[GroupName]:
    suffixes = ("backup", "data") if app.has_own_files else ()
    return [*app.process_groups, *map(app.group, suffixes)]


def _summary(inputs: StatusInputs, node: NodeName, group: GroupName, service: str) -> Summary:
    """Return what `node` reports about a database, or an empty `Summary` without a report."""
    with suppress(KeyError):
        return inputs.agents[node].databases[group][service]
    return Summary()


def _waits_for_members(inputs: StatusInputs, first: NodeName) -> Iterator[tuple[GroupName, float]]:
    """Yield each database group that waits for its members on `first`, with a limit in seconds.

    A restarted Galera server needs the other members and a majority of the voters to bootstrap
    (rules M2 and M10), although it commits without them while it runs.
    """
    for group, service in inputs.expected.databases:
        summary = _summary(inputs, first, group, service)
        states = {each.node: each.state for each in summary.members}
        if summary.self_electing and states.get(first) is State.WAITING:
            yield group, BUSY_MEMBER_S
            if summary.obstacle:
                yield group, ABSENT_MEMBER_S


def _missing_replicas(inputs: StatusInputs, app: Application, first: NodeName) -> Iterator[str]:
    summary = _summary(inputs, first, app.group("db"), DATABASE)
    if {each.node for each in summary.members} != app.nodes.keys():
        yield f"the database on {first} does not know the new nodes yet"
    for each in summary.members:
        if each.state not in (State.PRIMARY, State.STREAMING) or each.problem:
            yield f"the database on {each.node} is {describe(each)}"
    if summary.arbitrator and not summary.has_arbitrator:
        yield f"the arbitrator on {summary.arbitrator} has not joined"


def _missing_vote(node: NodeName, group: GroupName, inputs: StatusInputs) -> str:
    summary = _summary(inputs, node, group, DATABASE)
    return RestartDatabase(group).obstacle(inputs) if summary.has_arbitrator else "no arbitrator"


def _unequal_software(inputs: StatusInputs, app: Application, first: NodeName) -> Iterator[str]:
    """Yield a message for each new node that has not finished setting up the application.

    Raise OperationError if a node has another software version or user ID than the node `first`,
    because waiting would not correct that.
    """
    found = reports(inputs, app.name)
    for node in (each for each in app.nodes if each != first):
        if node not in found or first not in found:
            yield f"{node} is being set up"
        elif found[node].problems:
            yield f"{node}: {found[node].problems[0]}"
        elif found[node].version != found[first].version:
            raise OperationError(
                f"{node} has version {found[node].version} of {app.name}",
                f"install {found[first].version} there",
            )
        elif found[node].user_id != found[first].user_id:
            raise OperationError(
                f"the user {app.user} has another ID on {node} than on {first}",
                f"run `usermod --uid {found[first].user_id} {app.user}` there",
            )


def _problems(inputs: StatusInputs) -> str:
    return "; ".join(each.text for each in build_status(inputs).problems)
