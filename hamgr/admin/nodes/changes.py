"""The steps of `hamgr node` and of the `hamgr join` that follows it.

The cluster is safe after each step, and a repeated command continues an interrupted one. A node
gets its votes last and loses them first, so the configuration always lists every voter and every
member of the ensemble.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hamgr.admin.changes.apply import ApplyOptions, ConfigDiff, apply_diff, compare
from hamgr.admin.changes.configuration import (
    AppliedConfig,
    ChangeRefused,
    ConfigClient,
    StateUnknown,
)
from hamgr.admin.nodes import ensemble, risks
from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.admin.provision import bundle, files, host, zookeeper
from hamgr.admin.provision.bundle import Bundle, PendingJoin
from hamgr.admin.provision.config_text import SERVERS_MAX
from hamgr.admin.provision.files import Changes
from hamgr.admin.provision.node import in_use
from hamgr.client import agent
from hamgr.client.agent import AgentError, Progress
from hamgr.client.operator_requests import OperationResult, current_operator, new_request_id, submit
from hamgr.config.diff import grantees, in_maintenance, unconfirmed_stops, voters
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.control import nodes_in_standby
from hamgr.model.heartbeat import VOTERS_MAX
from hamgr.model.records import Request, operation_in_progress
from hamgr.model.types import SECOND, GroupName, NodeName, RequestKind
from hamgr.status.what_if import stopping_risks
from hamgr.waiting import attempts

_POLL_S = 0.5
_ROOT = Path("/")


@dataclass(frozen=True)
class NodeChanges:
    """Changes nodes through the local agent.

    The methods raise ChangeRefused, StateUnknown, ProvisionError, AgentDown and AgentRefused.
    """

    run_dir: Path
    timeout_s: float
    """The limit of each step."""
    progress: Progress
    confirm: Callable[[str], None]
    """Receives the effects before anything changes, and raises an exception to cancel."""
    force: bool = False

    def add(
        self,
        name: NodeName,
        addresses: Sequence[str],
        groups: Sequence[GroupName],
        *,
        votes: bool,
        is_witness: bool,
    ) -> Bundle:
        """Configure a node, and return its bundle. A known node only gets what it lacks."""
        applied, config, editor = self._read()
        if unknown := [group for group in groups if group not in config.group]:
            raise ChangeRefused(f'no group is named "{unknown[0]}"', "see `hamgr status`")
        hosts = {node for group in config.group.values() for node in group.nodes}
        has_room = len({*voters(config), name}) <= VOTERS_MAX
        if is_witness and (name in hosts or not has_room):
            raise ChangeRefused(
                f"a witness runs no group and is one of at most {VOTERS_MAX} voters",
                "omit --witness",
            )
        if name not in config.node:
            editor.add(name, addresses)
            if not groups and not is_witness:
                groups = [each for each, group in config.group.items() if hosts <= {*group.nodes}]
        elif [*map(str, config.node[name].addresses)] != [*addresses]:
            raise ChangeRefused(
                f"{name} exists with other addresses", "use `hamgr node readdress` or another name"
            )
        for group in dict.fromkeys(groups):
            editor.add_to_group(name, group)
        votes = votes and has_room
        servers = [each.host for each in config.cluster.zookeeper]
        lacks_server = zookeeper.is_managed(config) and {*servers}.isdisjoint(addresses)
        if votes and lacks_server and len(servers) < SERVERS_MAX:
            editor.set_server(name, addresses[0])
        role = "It will vote once it has joined." if votes else "It will not vote."
        self._change(applied, editor, f"{name} will be added. {role}")
        return self._bundle(name, votes=votes, is_witness=is_witness)

    def remove(self, name: NodeName) -> None:
        """Remove a node that is down, with its ZooKeeper server."""
        applied, config, editor = self._read_without(name)
        editor.remove(name)
        if zookeeper.server_id(config, name):
            editor.set_server(name, None)
        if config.node[name].voter and len(voters(config)) == 3:
            self._refuse(
                [
                    "two voters have no majority after a failure; add another node first, name two "
                    "nodes to return to one"
                ]
            )
        self._change(applied, editor, f"{name} will be removed.", ends_standby=name)

    def replace(self, name: NodeName, addresses: Sequence[str], *, keeps_data: bool) -> Bundle:
        """Prepare for the return of a node that is down, and return its bundle.

        It returns on an empty machine unless `keeps_data`, and with `addresses` if there are any.
        """
        applied, config, editor = self._read_without(name)
        if not keeps_data:
            self._refuse(risks.of_discarding_data(self.run_dir, name))
        if addresses:
            editor.set_addresses(name, addresses)
        if number := zookeeper.server_id(config, name):
            former = config.cluster.servers[number].host
            editor.set_server(name, addresses[0] if addresses else former)
        effect = "get new addresses" if keeps_data else "be replaced by an empty machine"
        self._change(applied, editor, f"{name} will {effect}.", ends_standby=name)
        return self._bundle(name, votes=False, is_witness=False)

    def admit(self, admission: PendingJoin) -> None:
        """Give the local node, whose units have been started, its votes."""
        name = admission.node
        self.progress("waiting for the agent to join")
        _, config, _ = self._read(self.timeout_s)
        number = zookeeper.server_id(config, name) if name in config.node else None
        own_id = (Changes(_ROOT).read(files.MYID) or "").strip()
        if name not in config.node or (number and own_id != str(number)):
            raise ChangeRefused("the bundle is outdated", "use that of the latest `hamgr node`")
        if config.stored.pinned_to:
            return  # Both new nodes get their votes together, when they have the data (rule 23.7).
        if number and len(config.cluster.zookeeper) > 1:
            self.progress("waiting for the ZooKeeper server to join")
            ensemble.set_member(config, number, is_member=True, timeout_s=self.timeout_s)
        if admission.votes:
            applied, _, editor = self._read(self.timeout_s)
            editor.give_vote(name, is_witness=admission.is_witness)
            self._change(applied, editor, f"{name} becomes a voter.")

    def read(self) -> tuple[AppliedConfig, Config]:
        """Return the applied configuration. Wait for a cluster that is still starting."""
        applied, config, _ = self._read(self.timeout_s)
        return applied, config

    def has_one_node(self) -> bool:
        """Return whether the local node is the only one."""
        return self._read()[1].has_one_node

    def store(self, applied: AppliedConfig, text: str) -> None:
        """Replace `applied` with a text that differs only in idle nodes and in the pin."""
        if text == applied.parsed.text:
            return
        for name in {*applied.plan.standby} - {applied.node}:
            _require_done(self._request(RequestKind.RESUME, name))
        diff = self._compare(applied, text)
        how = ApplyOptions(test=False, rollback=False, note="hamgr node")
        _require_done(apply_diff(self._client(), diff, self.timeout_s, self.progress, how))

    def wait_for_nodes(self) -> None:
        """Wait until the agents of all nodes run, and the local one can use ZooKeeper."""
        self.progress("waiting for the cluster to form")
        absent: list[NodeName] = []
        for _attempt in attempts(self.timeout_s, _POLL_S):
            applied, config, _ = self._read(self.timeout_s)
            if not (absent := [name for name in config.node if name not in applied.digests]):
                return
        raise StateUnknown(
            f"no heartbeats arrive from {', '.join(absent)}",
            "check the firewalls (docs/reference/ports.md), and run `hamgr doctor` there",
        )

    def check_leave(self) -> NodeName:
        """Verify that the cluster can do without the local node, and return its name."""
        config = in_use(Changes(_ROOT))
        if host.is_active(host.AGENT_UNITS[-1]) and not self.force:
            status = agent.status(self.run_dir, peers=True)
            name = status.node
            found = [*stopping_risks(status)]
            standby = nodes_in_standby(status)
        else:
            name = host.local_node(config, None)
            found = []
            standby = ()
        if host.is_active(zookeeper.UNIT) and not self.force:
            found += risks.of_stopping_server(config, name, standby)
        self._refuse(found)
        return name

    def leave(self) -> None:
        """Move the groups off the local node, then stop and disable its units."""
        config = in_use(Changes(_ROOT))
        needed = {*voters(config)} - {*config.stored.copy_only}
        if config.stored.pinned_to and host.local_node(config, None) not in needed:
            # A node that is idle or only receives copies has nothing to hand over. The cluster may
            # have removed it already, and would not answer.
            self.confirm("This node will stay out of the cluster.")
            host.disable_units()
            return
        name = self.check_leave()
        self.confirm(f"{name} will hand over its groups, and stay out of the cluster.")
        if host.is_active(host.AGENT_UNITS[-1]):
            self._drain(name)
        self.progress("stopping and disabling the units")
        host.disable_units()

    def hand_over(self) -> None:
        """Like `leave`, but keep the units. Other nodes count the standby as a stop (11.9).

        Without a running agent, the node already counts as absent.
        """
        name = self.check_leave()
        self.confirm(f"{name} will hand over its groups.")
        if host.is_active(host.AGENT_UNITS[-1]):
            self._drain(name)
            self.progress(f"{name} stays in standby until `hamgr resume {name}`")

    def _drain(self, name: NodeName) -> None:
        snapshot = agent.status(self.run_dir).snapshot
        plan = snapshot.plan if snapshot else None
        if in_maintenance(plan):
            self._refuse(["groups in maintenance would keep running; run `hamgr maintenance off`"])
        result = self._request(RequestKind.STANDBY, name)
        try:
            if result.state != "done" or result.remaining_groups:
                self._refuse([f"{name} has not handed over: {result.reason}; correct that first"])
            self.check_leave()  # Another node may have failed or begun to leave meanwhile.
        except ChangeRefused:
            if plan is not None and name not in plan.standby:
                self._request(RequestKind.RESUME, name)
            raise

    def _read(self, retry_s: float = 0) -> tuple[AppliedConfig, Config, NodeEditor]:
        """Return the applied configuration, once the local agent can use ZooKeeper."""
        applied = self._applied(retry_s)
        if (config := applied.parsed.config) is None:
            raise ChangeRefused("the applied configuration is invalid", "see `hamgr config diff`")
        return applied, config, NodeEditor(applied.parsed.text, config, applied.record.revision)

    def _applied(self, retry_s: float) -> AppliedConfig:
        failure = None
        for _ in attempts(retry_s, _POLL_S):
            try:
                snapshot = agent.status(self.run_dir).snapshot
                if snapshot is None or not snapshot.zookeeper:
                    raise StateUnknown("this node cannot use ZooKeeper", "see `hamgr status`")
                return self._client().read()
            except (AgentError, StateUnknown) as error:
                failure = error
        assert failure is not None
        raise failure

    def _read_without(self, name: NodeName) -> tuple[AppliedConfig, Config, NodeEditor]:
        """Like `_read`, but require that a node is down. It may have stopped a moment ago."""
        began = time.monotonic()
        while True:
            applied, config, editor = self._read(self.timeout_s)
            if name not in config.node:
                raise ChangeRefused(f'no node is named "{name}"', "see `hamgr status`")
            if name not in {
                *applied.digests,
                *grantees(applied.plan),
                *unconfirmed_stops(applied.plan),
            }:
                return applied, config, editor
            waited_s = time.monotonic() - began
            if name in applied.digests and waited_s > 2 * config.timing.failure_timeout / SECOND:
                raise ChangeRefused(
                    f"{name} is running",
                    "run `hamgr node leave` there, and this command on another node",
                )
            if waited_s > self.timeout_s:
                raise ChangeRefused(
                    f"{name} may still run groups",
                    f"if it is off, run `hamgr fence --confirm {name}`",
                )
            time.sleep(_POLL_S)

    def _change(
        self, applied: AppliedConfig, editor: NodeEditor, effect: str, ends_standby: NodeName = ""
    ) -> None:
        """Check and apply an edit. The servers that it drops leave the ensemble first."""
        diff = self._compare(applied, editor.text)
        old = applied.parsed.config
        new = diff.proposed.config
        assert old is not None and new is not None
        if old.stored.pinned_to:
            raise ChangeRefused(risks.PINNED)
        self._refuse(risks.of_change(self.run_dir, diff.applied, old, new))
        if old.cluster.servers != new.cluster.servers:
            ensemble.check_change(old, new)
        known = {each.text for each in applied.parsed.warnings}
        warnings = [f"warning: {each.text}" for each in diff.warnings if each.text not in known]
        self.confirm("\n  ".join([effect, *(each.text for each in diff.consequences), *warnings]))
        self._compare(applied, editor.text)  # The operator may have taken long to confirm.
        if ends_standby in applied.plan.standby:
            _require_done(self._request(RequestKind.RESUME, ends_standby))
        for number in old.cluster.servers.keys() - new.cluster.servers.keys():
            self.progress(f"removing the ZooKeeper server {old.cluster.servers[number]}")
            ensemble.set_member(old, number, is_member=False, timeout_s=self.timeout_s)
            self._applied(self.timeout_s)  # The server may have been ZooKeeper's leader.
        if diff.result != "same":
            # A change of the nodes is never rolled back (rule 36.4).
            how = ApplyOptions(rollback=False, note="hamgr node")
            _require_done(apply_diff(self._client(), diff, self.timeout_s, self.progress, how))

    def _compare(self, applied: AppliedConfig, text: str) -> ConfigDiff:
        diff = compare(self._client(), Path("the new configuration"), parse(text), has_state=True)
        if diff.applied.record.revision != applied.record.revision:
            raise ChangeRefused("the configuration has just changed", "repeat this command")
        if diff.applied.record.trial is not None:
            raise ChangeRefused("another change is still on trial", "repeat this command after it")
        snapshot = agent.status(self.run_dir).snapshot
        if snapshot and (operation := operation_in_progress(snapshot.requests)):
            raise ChangeRefused(str(operation))
        if diff.errors:
            remedy = "correct the arguments, or change these settings with `hamgr config` first"
            raise ChangeRefused("\n".join([*diff.errors, remedy]))
        return diff

    def _bundle(self, name: NodeName, *, votes: bool, is_witness: bool) -> Bundle:
        applied, config, _ = self._read(self.timeout_s)
        admission = PendingJoin(name, applied.record.revision, votes, is_witness)
        return bundle.collect(Changes(_ROOT), applied.parsed.text, config, admission)

    def _request(self, kind: RequestKind, name: NodeName) -> OperationResult:
        request = Request(
            id=new_request_id(), kind=kind, node=name, confirmed=self.force, by=current_operator()
        )
        return submit(request, self.run_dir, Path(files.CONFIG), self.timeout_s, self.progress)

    def _refuse(self, found: Iterable[str]) -> None:
        if not self.force and (lines := [f"{risk}, or use --force" for risk in found]):
            raise ChangeRefused("\n".join(lines))

    def _client(self) -> ConfigClient:
        return ConfigClient(self.run_dir, Path(files.CONFIG))


def _require_done(result: OperationResult) -> None:
    if result.state != "done":
        raise (ChangeRefused if result.state == "refused" else StateUnknown)(result.reason)
