"""The procedures that an operation can name, and the program that runs one.

Usage: python -m hamgr.procedures RUN_DIRECTORY OPERATION_ID
"""

import sys
from pathlib import Path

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
from hamgr.admin.operations.worker import execute
from hamgr.app.adopt import AdoptApp
from hamgr.app.configure import ConfigureApp
from hamgr.app.growth import GrowCluster, ReturnToOne
from hamgr.app.install import InstallApp
from hamgr.app.recover import RecoverApp
from hamgr.app.reporting import SetReporting
from hamgr.app.restart import RestartApp, StopApp
from hamgr.app.restore import RestoreApp
from hamgr.app.rotate import RotateSecrets
from hamgr.app.upgrade import DowngradeApp, UpgradeApp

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
    GrowCluster,
    ReturnToOne,
    StopApp,
    RestartApp,
    InstallApp,
    ConfigureApp,
    AdoptApp,
    SetReporting,
    RecoverApp,
    RotateSecrets,
    RestoreApp,
    UpgradeApp,
    DowngradeApp,
)

if __name__ == "__main__":
    execute(Path(sys.argv[1]), sys.argv[2], PROCEDURES)
