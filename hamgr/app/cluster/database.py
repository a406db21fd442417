"""Restores an application's database. `RestoreDatabase` sends the requests to its servers."""

import secrets
import time
from dataclasses import dataclass
from datetime import datetime

from msgspec import structs

from hamgr.admin import backups
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app.cluster.checks import find_database, running_on
from hamgr.client.database import DatabaseClient
from hamgr.model.database.state import Ballot
from hamgr.model.types import NodeName
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs

ARCHIVE_S = 180.0
"""The seconds to wait for the database's log to be archived. After a failover, the new primary must
first archive the commits of the failed primary."""


@dataclass(frozen=True)
class DatabaseActions:
    """The actions on one application's database. The methods raise HamgrError."""

    run: OperationAttempt
    app: str

    def has_primary(self) -> bool:
        """Return whether the database's group is active on a node."""
        return self._primary(self.run.inputs()) is not None

    def acting_node(self) -> NodeName:
        """Return the node that would run a restore now, which is normally the primary."""
        group, service = find_database(self.run.inputs(), self.app)
        return backups.acting_member(DatabaseClient(self.run.run_dir, group, service))

    def next_second(self) -> int:
        """Return a Unix time after all commits so far, even if the primary's clock is ahead."""
        inputs = self.run.inputs()
        clocks = [time.time()]
        for node in running_on(inputs, f"{self.app}-db"):
            clocks.append(datetime.fromisoformat(inputs.agents[node].wall_clock).timestamp())
        return int(max(clocks)) + 1

    def await_archive(self, target: float | None) -> None:
        """Wait until the database's log is archived up to the Unix time `target`.

        After ARCHIVE_S, return without an error: the restore that follows reports the missing log.
        """

        def obstacle(inputs: StatusInputs) -> str:
            node = self._primary(inputs)
            if node is None:
                return "the database has no primary"
            try:
                return self._order(node, target).check_target(self.run)
            except OperationError as error:
                return str(error)

        self.run.poll(obstacle, ARCHIVE_S)

    def choose(
        self, target: float | None, backup: str, *, is_old_site_down: bool
    ) -> RestoreDatabase:
        """Build a request to restore the database to `target`, without sending it."""
        # Forget the last task, so that `SetPassword` runs again after this restore. A new leader
        # could otherwise reuse that task's result from a failed restore on another node.
        # `SetPassword` makes the first commit in the restored database. Without that commit, a
        # failover can undo the restore (rule R14).
        self.run.save(task=None)
        order = self._order(self.acting_node(), target)
        return structs.replace(
            order,
            origin=order.present_origin(self.run),
            is_old_site_down=is_old_site_down,
            backup=backup,
        )

    def keep_staging(self, order: RestoreDatabase) -> None:
        """Start or continue restoring the database into a separate directory, without waiting."""
        order.keep_staging(self.run)

    def keep_staged(self, order: RestoreDatabase) -> None:
        """Keep the result of `restore_beside`, which is discarded if nobody asks for it."""
        order.keep_staged(self.run)

    def restore_beside(self, order: RestoreDatabase) -> None:
        """Restore the database into a separate directory, while the present data stays in use."""
        with self.run.scope(order.task):
            order.stage(self.run)

    def install(self, order: RestoreDatabase) -> str:
        """Replace the live database with the restored data, and wait until a replica has it.

        Return "", or a warning to append to the operation's result if no replica runs.
        """
        with self.run.scope(order.task):
            return order.install(self.run)

    def require_replaced(self, order: RestoreDatabase) -> None:
        """Wait for a primary, and fail if it still has the data from before the restore."""
        order.require_replaced(self.run)

    def cancel(self, order: RestoreDatabase) -> Ballot | None:
        """Cancel the restore, and return the origin of the database on `order.node`.

        The *origin* is an identifier of the data that changes with each restore, so it shows
        whether the restore has taken effect. The result is None if the node does not answer.
        """
        return order.cancel(self.run)

    def has_taken_effect(self, order: RestoreDatabase) -> bool:
        """Cancel the restore, and return whether it had already replaced the database.

        The result is False if another node has become the primary since.
        """
        origin = self.cancel(order)
        return origin not in (None, order.origin) and self.acting_node() == order.node

    def _order(self, node: NodeName, target: float | None) -> RestoreDatabase:
        group, service = find_database(self.run.inputs(), self.app)
        return RestoreDatabase(group, service, node, secrets.token_hex(8), target)

    def _primary(self, inputs: StatusInputs) -> NodeName | None:
        for row in build_status(inputs).groups:
            if row.name == f"{self.app}-db" and row.active:
                return row.active[0]
        return None
