"""Grows one node to three, and returns three nodes to one (protocol rules 23.7 to 23.9).

Both procedures act on all applications. In between, the cluster is *pinned* to the one node: that
node runs all servers and primaries, and its databases commit without the others.

The commands add the other nodes before a growth and remove them after a return, because that needs
the operator's ssh. At those times the nodes are *idle*: they have no vote and no group.
"""

from collections.abc import Iterator

from msgspec import Struct

from hamgr.admin.operations.procedure import cluster_of, require_no_trial, started_group
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.model.operation import GROWTH, RETURN_TO_ONE
from hamgr.model.types import NodeName
from hamgr.status.inputs import StatusInputs


class GrowState(Struct, forbid_unknown_fields=True):
    """Empty, because the configuration shows how far a growth has come."""


class GrowSteps(StepList["GrowCluster", GrowState]):
    """The steps from one node and two idle ones to three voters."""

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
        """Have each node test the final configuration."""
        self.cluster.members.test_growth(self.request.witness, self.request.vip)

    def copy(self) -> None:
        """Fill the new nodes. Nothing depends on them yet, so both may fail."""
        members = self.cluster.members
        members.await_independence()
        members.add_members(self.request.witness)
        members.await_copies()

    def give_votes(self) -> None:
        """Go from one voter to three. From here on, one of the new nodes may fail."""
        self.cluster.members.keep_copies()
        self.cluster.members.give_votes()

    def open_new(self) -> None:
        """End the pin, and wait until any node can take over."""
        self.cluster.members.open_nodes(self.request.vip)

    def after_success(self) -> str:
        """Say what the cluster has gained."""
        return "the cluster has three voters"

    def after_undo(self) -> str:
        """Name both ways to go on."""
        return self.if_unfinished()

    def if_unfinished(self) -> str:
        """Name both ways to go on."""
        return (
            "only the first node serves; remove the cause and repeat the command, or name both "
            "new nodes to `hamgr node remove`"
        )


class GrowCluster(AppProcedure, frozen=True):
    """Gives the idle nodes of a pinned cluster the data, the votes and the groups."""

    name = GROWTH
    step_list = GrowSteps
    state_type = GrowState
    app: str = ""
    witness: NodeName = ""
    vip: str = ""
    """The new address of the only application, with its prefix length."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse during a trial, and while a group is stopped or in maintenance."""
        _require_normal_service(inputs)
        return ""


class ReturnState(Struct, forbid_unknown_fields=True):
    """The checkpoint of a return to one node."""

    was_pinned: bool = True
    """The return ends an unfinished growth, whose pin an undo must leave in place."""


class ReturnSteps(StepList["ReturnToOne", ReturnState]):
    """The steps from any stage of a growth, or from three voters, to two idle nodes."""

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
        """Make the remaining node the primary, so that it has every commit."""
        self.state.was_pinned = self.cluster.members.is_pinned()
        self.cluster.members.gather(self.request.remaining)

    def pin(self) -> None:
        """Keep the groups there, and wait until no commit needs another node."""
        self.cluster.members.pin(self.request.remaining)
        self.cluster.members.await_independence()

    def unpin(self) -> None:
        """Undo `pin`."""
        if not self.state.was_pinned and self.cluster.members.is_pinned():
            self.cluster.members.pin("")

    def after_success(self) -> str:
        """Name the node that serves."""
        return f"{self.request.remaining} serves alone"

    def after_undo(self) -> str:
        """Say that nothing was removed."""
        return "the cluster keeps its nodes; remove the cause, and repeat the command"


class ReturnToOne(AppProcedure, frozen=True):
    """Makes all nodes but `remaining` idle."""

    name = RETURN_TO_ONE
    step_list = ReturnSteps
    state_type = ReturnState
    app: str = ""
    remaining: NodeName = ""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse during a trial, and while a group is stopped or in maintenance."""
        _require_normal_service(inputs)
        return ""


def _require_normal_service(inputs: StatusInputs) -> None:
    require_no_trial(inputs)
    for group in cluster_of(inputs).groups:
        started_group(inputs, group.name)
