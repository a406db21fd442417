"""The database's part of an application's restore. `RestoreDatabase` talks to the members."""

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
"""The time that a new primary may need to archive the commits of its predecessor."""


@dataclass(frozen=True)
class DatabaseActions:
    """The actions on one application's database. The methods raise HamgrError."""

    run: OperationAttempt
    app: str

    def has_primary(self) -> bool:
        """Return whether the database's group is active on a node."""
        return self._primary(self.run.inputs()) is not None

    def acting_node(self) -> NodeName:
        """Return the member that would restore now: the primary, if there is one."""
        group, service = find_database(self.run.inputs(), self.app)
        return backups.acting_member(DatabaseClient(self.run.run_dir, group, service))

    def next_second(self) -> int:
        """Return a Unix time after all commits, also if the primary's clock is ahead."""
        inputs = self.run.inputs()
        clocks = [time.time()]
        for node in running_on(inputs, f"{self.app}-db"):
            clocks.append(datetime.fromisoformat(inputs.agents[node].wall_clock).timestamp())
        return int(max(clocks)) + 1

    def await_archive(self, target: float | None) -> None:
        """Wait until the log is archived up to `target`. The restore reports it if it is not."""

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
        """Return a new order to restore on `acting_node`. Nothing is sent yet."""
        # Forget the last task. If it was `SetPassword` on the former member, a new leader would
        # reuse its result. The newly restored data would then lack the first commit, without which
        # a failover can bring the former data back (rule R14).
        self.run.save(task=None)
        order = self._order(self.acting_node(), target)
        return structs.replace(
            order,
            origin=order.present_origin(self.run),
            is_old_site_down=is_old_site_down,
            backup=backup,
        )

    def keep_staging(self, order: RestoreDatabase) -> None:
        """Have the member begin or continue `restore_beside`, without waiting for it."""
        order.keep_staging(self.run)

    def restore_beside(self, order: RestoreDatabase) -> None:
        """Restore beside the present data, which stays in use."""
        with self.run.scope(order.task):
            order.stage(self.run)

    def install(self, order: RestoreDatabase) -> str:
        """Replace the data, and wait for a replica. Return a clause that warns if none runs."""
        with self.run.scope(order.task):
            return order.install(self.run)

    def require_replaced(self, order: RestoreDatabase) -> None:
        """Wait for a primary, and fail if that has the data from before the order."""
        order.require_replaced(self.run)

    def cancel(self, order: RestoreDatabase) -> Ballot | None:
        """End the member's work. Return the origin of its data then, or None if it is silent."""
        return order.cancel(self.run)

    def has_taken_effect(self, order: RestoreDatabase) -> bool:
        """Cancel the order. Return whether its member has restored, and is `acting_node`."""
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
