"""Grows a cluster from one node to three, or shrinks it to one (protocol rules 23.7 to 23.9).

Both procedures act on all applications. While they run, the cluster is *pinned* to one node: that
node runs all servers and primaries, and its databases commit without the others.

Adding and removing the other two nodes needs ssh, so the operator's command does it, before growing
or after shrinking. The two nodes are then *idle*: they have no vote and run no group.
"""

from collections.abc import Iterator

from msgspec import Struct

from hamgr.admin.operations.procedure import cluster_of, require_no_trial, started_group
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.model.operation import GROWTH, RETURN_TO_ONE
from hamgr.model.types import NodeName
from hamgr.status.inputs import StatusInputs


class GrowState(Struct, forbid_unknown_fields=True):
    """The state saved between steps. It is empty, because the configuration shows the progress."""


class GrowSteps(StepList["GrowCluster", GrowState]):
    """The steps that turn one working node and two empty new nodes into a three-node cluster."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        members = self.cluster.members
        yield Step("checking the software, ports and addresses of all nodes", self.test)
        yield Step(
            "copying the database and the files, while users work",
            self.copy,
            undo={"ending the copies": members.abandon_copies},
        )
        yield Step("giving the new nodes their votes", self.give_votes, commit=at_once)
        yield Step("restarting with the shared files; users wait for it", members.share_files)
        yield Step("starting the servers on the new nodes", self.open_new)
        yield Step("verifying the result", members.verify, is_optional=True)

    def test(self) -> None:
        """Have each node test the three-node configuration, without applying it."""
        self.cluster.members.test_growth(self.request.witness, self.request.vip)

    def copy(self) -> None:
        """Copy the databases and the files to the new nodes.

        The first node does not depend on the new nodes yet, so users are served even if both fail.
        """
        members = self.cluster.members
        members.await_independence()
        members.add_members(self.request.witness)
        members.await_copies()

    def give_votes(self) -> None:
        """Make the new nodes voters. From now on, the cluster needs two of its three nodes."""
        self.cluster.members.keep_copies()
        self.cluster.members.give_votes()

    def open_new(self) -> None:
        """Allow the applications to run on the new nodes, and wait until they have started."""
        self.cluster.members.open_nodes(self.request.vip)

    def after_success(self) -> str:
        """Return the message for a successful growth."""
        return "the cluster has three voters"

    def after_undo(self) -> str:
        """Tell the operator to repeat the command, or else to remove the new nodes."""
        return self.if_unfinished()

    def if_unfinished(self) -> str:
        """Tell the operator to repeat the command, or else to remove the new nodes."""
        return (
            "only the first node serves; remove the cause and repeat the command, or name both "
            "new nodes to `hamgr node remove`"
        )


class GrowCluster(AppProcedure, frozen=True):
    """The operation that grows a cluster from one node to three.

    The command has already added the two new nodes, but they have no data, votes or groups yet.
    """

    name = GROWTH
    step_list = GrowSteps
    state_type = GrowState
    app: str = ""
    witness: NodeName = ""
    vip: str = ""
    """A virtual IP address for the application, as "ADDRESS/PREFIX", or "" for no change. It can be
    given only if the cluster has exactly one application."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse if a group is stopped or in maintenance.

        Also refuse while a recent change of the configuration may still be rolled back.
        """
        _require_normal_service(inputs)
        return ""


class ReturnState(Struct, forbid_unknown_fields=True):
    """The state saved between the steps that shrink a cluster to one node."""

    was_pinned: bool = True
    """Whether the groups were already restricted to one node before this operation. A failed
    attempt to add nodes leaves them so. An undo must then keep the restriction."""


class ReturnSteps(StepList["ReturnToOne", ReturnState]):
    """The steps that shrink a cluster from three nodes to one, even after an unfinished growth."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        members = self.cluster.members
        node = self.request.remaining
        yield Step(f"moving all groups to {node}", self.gather)
        yield Step(
            "making the database independent of the other nodes",
            self.pin,
            undo={"using the other nodes again": self.unpin},
        )
        yield Step(
            "ending the replication; users wait if files are shared",
            members.drop_members,
            commit=members.are_dropped,
        )
        yield Step(f"making {node} the only voter", members.take_votes)

    def gather(self) -> None:
        """Move the groups and database primaries to the node that stays, so it has every commit."""
        self.state.was_pinned = self.cluster.members.is_pinned()
        self.cluster.members.gather(self.request.remaining)

    def pin(self) -> None:
        """Restrict the groups to the node that stays, and wait until commits need no other node."""
        self.cluster.members.pin(self.request.remaining)
        self.cluster.members.await_independence()

    def unpin(self) -> None:
        """Let the groups use all nodes again, unless they were restricted before this operation."""
        if not self.state.was_pinned and self.cluster.members.is_pinned():
            self.cluster.members.pin("")

    def after_success(self) -> str:
        """Return the success message, which names the remaining node."""
        return f"{self.request.remaining} serves alone"

    def after_undo(self) -> str:
        """Say that nothing was removed."""
        return "the cluster keeps its nodes; remove the cause, and repeat the command"


class ReturnToOne(AppProcedure, frozen=True):
    """The operation that takes the groups and the votes away from all nodes except `remaining`."""

    name = RETURN_TO_ONE
    step_list = ReturnSteps
    state_type = ReturnState
    app: str = ""
    remaining: NodeName = ""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse if a group is stopped or in maintenance.

        Also refuse while a recent change of the configuration may still be rolled back.
        """
        _require_normal_service(inputs)
        return ""


def _require_normal_service(inputs: StatusInputs) -> None:
    require_no_trial(inputs)
    for group in cluster_of(inputs).groups:
        started_group(inputs, group.name)
