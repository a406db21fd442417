"""The interface through which the steps of an application's procedures act on the cluster."""

import time
from dataclasses import dataclass

from hamgr.admin.operations.execution import OperationAttempt
from hamgr.app.cluster.calls import NodeCalls
from hamgr.app.cluster.database import DatabaseActions
from hamgr.app.cluster.downtime import Downtime
from hamgr.app.cluster.members import MemberActions
from hamgr.app.cluster.releases import ReleaseChange
from hamgr.app.cluster.settings import SettingsChange
from hamgr.app.cluster.setup import SetupActions


@dataclass(frozen=True, kw_only=True)
class AppCluster:
    """The actions that an operation can perform on one application. All are safe to repeat.

    The steps reach the cluster only through this class, so a test can substitute a simulation.
    """

    label: str
    """The time at which the operation was requested, as YYYYMMDDTHHMMSSZ, for use in file names."""
    setup: SetupActions
    members: MemberActions
    downtime: Downtime
    database: DatabaseActions
    releases: ReleaseChange
    settings: SettingsChange
    nodes: NodeCalls

    @classmethod
    def of(cls, run: OperationAttempt, app: str) -> "AppCluster":
        """Return the actions for the real cluster, which they reach through the local agent."""
        return cls(
            label=time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(run.submitted_at)),
            setup=SetupActions(run, app),
            members=MemberActions(run),
            downtime=Downtime(run, app),
            database=DatabaseActions(run, app),
            releases=ReleaseChange(run, app),
            settings=SettingsChange(run, app),
            nodes=NodeCalls(run, app),
        )
