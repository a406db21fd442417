"""Restarts this node's ZooKeeper server when its probe finds it stalled.

Before version 3.8.4, the leader can miss the acknowledgement of a follower that has just rejoined
(ZOOKEEPER-4685). If that happens to both followers, all later writes wait for ever. A server that
rejoins acknowledges the open transactions again.
"""

import logging

from hamgr.adapters.process.modules import run_program
from hamgr.model.restarts import ZOOKEEPER

log = logging.getLogger(__name__)

_REQUEST_S = 30.0


async def restart_server() -> None:
    """Queue the restart, unless the unit does not run or is being stopped."""
    log.warning("this node's ZooKeeper server is stalled; restarting %s if it runs", ZOOKEEPER)
    command = ["/bin/systemctl", "try-restart", "--no-block", "--job-mode=fail", ZOOKEEPER]
    if not (result := await run_program(command, timeout_s=_REQUEST_S)).ok:
        log.warning("cannot restart %s: %s", ZOOKEEPER, result.reason)
