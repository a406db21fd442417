"""Has the packet filter for the quorum ports and private ports loaded again after its deletion.

The table flag `owner` would prevent the deletion. But nft then refuses a whole file that was saved
with `nft list ruleset`, and a restart of nftables.service leaves the machine without a firewall.
"""

import logging

from hamgr.adapters.net.nftables import PORT_TABLES
from hamgr.adapters.net.table_monitor import watch_tables
from hamgr.adapters.process.modules import run_program

log = logging.getLogger(__name__)

FILTER_UNIT = "hamgr-zookeeper-filter.service"
_REQUEST_S = 30.0


async def maintain_filter() -> None:
    """Run until cancelled. Without this, the ports would be open until the unit's timer elapses."""
    try:
        await watch_tables(PORT_TABLES, _restore)
    except OSError as error:
        log.warning("cannot watch the packet filter, so only its timer restores it: %s", error)


async def _restore() -> None:
    log.info("a table of the packet filter has been deleted; running %s", FILTER_UNIT)
    # A run in progress may have loaded its rules already. Waiting would hide a further deletion.
    command = ["/bin/systemctl", "restart", "--no-block", FILTER_UNIT]
    if not (result := await run_program(command, timeout_s=_REQUEST_S)).ok:
        log.warning("cannot restore the packet filter: %s", result.reason)
