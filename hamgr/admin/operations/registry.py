"""The procedures that an operation can name."""

from hamgr.admin.operations.apps import RestartApp, StopApp
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.drill_cleanup import DrillCleanup
from hamgr.admin.operations.groups import (
    RestartGroup,
    StartCluster,
    StartGroup,
    StopCluster,
    StopGroup,
)
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.restore import RestoreDatabase

PROCEDURES: tuple[type[Procedure], ...] = (
    StopGroup,
    StartGroup,
    RestartGroup,
    StopCluster,
    StartCluster,
    RestartDatabase,
    RestoreDatabase,
    DrillCleanup,
    StopApp,
    RestartApp,
)
