"""The procedures that an operation can name."""

from hamgr.admin.operations.app_restore import RestoreApp
from hamgr.admin.operations.app_upgrade import DowngradeApp, UpgradeApp
from hamgr.admin.operations.apps import RestartApp, StopApp
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.database_upgrade import UpgradeDatabase
from hamgr.admin.operations.drill_cleanup import DrillCleanup
from hamgr.admin.operations.groups import (
    RestartGroup,
    StartCluster,
    StartGroup,
    StopCluster,
    StopGroup,
)
from hamgr.admin.operations.pending_restarts import RestartPending
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.restore import RestoreDatabase

PROCEDURES: tuple[type[Procedure], ...] = (
    StopGroup,
    StartGroup,
    RestartGroup,
    StopCluster,
    StartCluster,
    RestartDatabase,
    RestartPending,
    RestoreDatabase,
    UpgradeDatabase,
    DrillCleanup,
    StopApp,
    RestartApp,
    RestoreApp,
    UpgradeApp,
    DowngradeApp,
)
