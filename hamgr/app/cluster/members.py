"""Changes the members and voters of a cluster between one node and three, for `app.growth`."""

import math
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
"""The limit of each wait during which users have no service."""
RELOAD_S = 10.0
REPORT_S = 20.0
"""How long the copies of a directory may take to report after its stop or start."""


@dataclass(frozen=True)
class MemberActions:
    """The actions on all nodes and applications. The methods raise HamgrError."""

    run: OperationAttempt

    # ---- From one node to three

    def test_growth(self, witness: NodeName, vip: str) -> None:
        """Wait for idle nodes, and have all nodes test the configuration that ends the growth."""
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
        """Wait until the pinned node's databases would keep working without the other nodes."""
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

        # Members that only copy were added after this wait, and the pin has lasted since. Their
        # removal must not wait for a primary: a restarted Galera server may be waiting for them.
        if not self._config().stored.copy_only:
            self.run.require(obstacle)

    def add_members(self, witness: NodeName) -> None:
        """Have the idle nodes set up the applications and copy their data."""
        self._apply(partial(node_edits.with_members, witness=witness))

    def await_copies(self) -> None:
        """Wait until the new nodes have the same software and nearly all data."""
        if self._config().stored.copy_only:
            self._await_progress(lambda inputs: self._absent_node(inputs) or self._copying(inputs))

    def abandon_copies(self) -> None:
        """Undo `add_members`, unless an earlier operation has gone beyond `keep_copies`."""
        if self._settled().stored.copy_only:
            self._apply(node_edits.without_members)

    def keep_copies(self) -> None:
        """Let the directories become replicated ones, after which only `drop_members` is safe."""
        self._apply(node_edits.with_shared_files)

    def give_votes(self) -> None:
        """Give both new nodes their votes at once, in ZooKeeper and then in the plan."""
        nodes = voters(self._config())
        self._set_servers(nodes)
        self.run.request("changing the voters", RequestKind.VOTERS, RETRY_S, voters=nodes)

    def share_files(self) -> None:
        """Restart each application, which gives it the replicated directory and its new peers."""
        for app in self._config().applications.values():
            with self.run.scope(app.name):
                if self.run.remember("due", partial(self._await_switch, app)):
                    self._restart([app], lambda: None)
                if cause := self.run.poll(partial(self._unshared, app), REPORT_S):
                    raise OperationError(cause)

    def open_nodes(self, vip: str) -> None:
        """End the pin, and wait until the groups run on all nodes that are up."""
        self._announce()
        self._apply(partial(node_edits.without_pin, vip=vip))
        for name in self._config().applications:
            SetupActions(self.run, name).await_groups(*GROUP_SUFFIXES)

    def verify(self) -> None:
        """Wait until the status has no problem. Fail with those that remain after SETTLE_S."""
        config = self._config()
        first = next(iter(config.node))
        for app in config.applications.values():
            if _summary(self.run.inputs(), first, app.group("db"), DATABASE).arbitrator:
                # Galera has longer timeouts with an arbitrator, and reads them only at a start.
                self.run.poll(_problems, SETTLE_S)
                with self.run.scope(app.name):
                    self.run.require(partial(_missing_vote, first, app.group("db")))
                    RestartDatabase(app.group("db"), first).run(self.run)
        if remaining := self.run.poll(_problems, min(self.run.timeout_s, SETTLE_S)):
            raise OperationError(remaining, "see `hamgr status`")

    # ---- From three nodes to one

    def is_pinned(self) -> bool:
        """Return whether the cluster is pinned, once no delayed write can change that."""
        return bool(self._settled().stored.pinned_to)

    def gather(self, node: NodeName) -> None:
        """Move every group that has a holder to `node`."""
        self._announce()
        for group in self._config().group:
            holder = self.run.inputs().group_plan(group).holder
            if holder and holder.node != node:
                kind = RequestKind.SWITCHOVER
                self.run.request(f"moving {group}", kind, RETRY_S, group=group, node=node)

    def pin(self, node: NodeName) -> None:
        """Pin the cluster to `node`, or with "" to none."""
        self._apply(partial(node_edits.with_pin, node=node))

    def drop_members(self) -> None:
        """Make the other nodes idle. Applications with replicated files are stopped meanwhile."""

        def sharing() -> str:
            config = self._config()
            apps = () if config.stored.copy_only else config.applications.values()
            names = [app.name for app in apps if app.has_replicated_files]
            if names:
                # The pin has reloaded the proxy. A stop does not wait for the requests of its
                # former process, so they would fail.
                self.run.poll(lambda _: "waiting for running requests", RELOAD_S)
            return " ".join(names)

        def drop() -> None:
            if cause := self.run.poll(self._needed_copy, REPORT_S):
                raise OperationError(cause)
            try:
                self._apply(node_edits.without_members)
            except OperationError:
                # A write that arrived after the start would remove copies that are in use.
                self._settled()
                raise

        names = self.run.remember("sharing", sharing).split()
        self._restart([*map(self._config().application, names)], drop)

    def are_dropped(self) -> bool:
        """Return whether `drop_members` has taken effect, once no delayed write can change that."""
        return len(voters(self._settled())) == 1

    def take_votes(self) -> None:
        """Take the votes of both idle nodes at once, in the plan and then in ZooKeeper."""
        nodes = voters(self._config())
        self.run.request("changing the voters", RequestKind.VOTERS, RETRY_S, voters=nodes)
        self._set_servers(nodes)

    def _set_servers(self, nodes: Sequence[NodeName]) -> None:
        config = self._config()
        if numbers := {n for node in nodes if (n := zookeeper.server_id(config, node))}:
            self.run.require(lambda _: ensemble.try_members(config, numbers))

    def _restart(self, apps: Sequence[Application], meanwhile: Callable[[], None]) -> None:
        """Stop the groups that use the applications' files, and start them even after an error."""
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
        """Wait until a restart would be brief. Return why the application needs one, or ""."""
        self._await_progress(lambda _: "; ".join(self._missing_files(app)))
        inputs = self.run.inputs()
        is_outdated = any(each.needs_restart for each in reports(inputs, app.name).values())
        return self._unshared(app, inputs) or ("it has new settings" if is_outdated else "")

    def _await_progress(self, obstacle: Callable[[StatusInputs], str]) -> None:
        """Wait until there is no obstacle. Fail if its text stays the same for a whole timeout."""
        seen: set[str] = set()
        deadline = math.inf

        def watched(inputs: StatusInputs) -> str:
            nonlocal deadline
            # Only a text that is new counts, or a copy that keeps starting over would never fail.
            if (cause := obstacle(inputs)) not in seen:
                seen.add(cause)
                deadline = time.monotonic() + self.run.timeout_s
            if time.monotonic() > deadline:
                raise OperationError(f"no progress for {self.run.timeout_s:g} s: {cause}")
            return cause

        self.run.poll(watched, math.inf)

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
        """Store a revision, and wait for the nodes. Fail if one that still matters rejects it."""
        await_revision(self.run, store_revision(self.run, change))
        for node, status in self.run.inputs().agents.items():
            if status.process.config_refused and node in voters(self._config()):
                refusal = status.process.config_refused
                raise OperationError(f"{node} has rejected the revision: {refusal}")


def _users_of_files(app: Application) -> list[GroupName]:
    suffixes = ("backup", "data") if app.has_own_files else ()
    return [*app.process_groups, *map(app.group, suffixes)]


def _summary(inputs: StatusInputs, node: NodeName, group: GroupName, service: str) -> Summary:
    """Return a node's view of a database, which is empty if the node has none."""
    with suppress(KeyError):
        return inputs.agents[node].databases[group][service]
    return Summary()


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
    """Yield why a new node must not run the application on the first node's data."""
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
