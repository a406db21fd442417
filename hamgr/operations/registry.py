"""The procedures that an operation can name."""

from hamgr.operations.database import RestartDatabase
from hamgr.operations.drill_cleanup import DrillCleanup
from hamgr.operations.groups import RestartGroup, StartCluster, StartGroup, StopCluster, StopGroup
from hamgr.operations.procedure import Procedure
from hamgr.operations.restore import RestoreDatabase

PROCEDURES: tuple[type[Procedure], ...] = (
    StopGroup,
    StartGroup,
    RestartGroup,
    StopCluster,
    StartCluster,
    RestartDatabase,
    RestoreDatabase,
    DrillCleanup,
)
