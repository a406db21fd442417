"""Inject random faults into an adopted CRM with 20 users, backups and Debian's timers.

Example: `make app-soak APP=odoo SIZE=real FAULTS=30 SEED=1`

The cluster must return to `healthy` after each fault, without any command. It must then send no
alert during a quiet period, and still have each acknowledged record, upload and login.
"""

import itertools
import random
import secrets
import time
from contextlib import closing
from pathlib import Path

import click

from hamgr.model.types import SECOND
from tests.bench.app.applications import APPLICATIONS
from tests.bench.app.bench import Bench, Options
from tests.bench.app.data import SIZES
from tests.bench.app.systems import Cluster, Setup, log
from tests.integration.app import users
from tests.integration.files.soak import GLUSTERFS, NODE_KINDS, inject, wait_uploaded
from tests.integration.install.nodes import CLIENT_ADDRESS
from tests.lab import netns
from tests.soak import faults, health, monitoring, timers
from tests.soak.database import WEBHOOK_PORT
from tests.unit.web.monitoring.receivers import titles, webhook

USERS = 20
THINK_S = (2.0, 12.0)
"""The range of a user's pauses. Their mean is the think time of TPC-W. With the other
tests' half a second, the users would exceed Odoo's capacity on two cores, and the status would
rightly never stop reporting `saturated`."""
_SERVERS = (GLUSTERFS, r"^\S*/(postgres|mariadbd) ", r"^\S*haproxy ", r"bin/(odoo|apache2) ")
_LOGS = Path("build/app-soak")


def soak(cluster: Cluster, count: int, seed: int, quiet_s: float) -> None:
    """Inject `count` faults, and then none. Raises AssertionError, TimeoutError or LabError."""
    rng = random.Random(seed)
    site = cluster.site
    with netns.entered(site.switch):
        inbox = cluster.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT)))
    site.nodes[0].write("receivers", f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/\n", 0o600)
    cluster.app.configure("--alerts receivers")
    timers.enable(site)
    checksums = cluster.checksums()
    cluster.wait_healthy()

    with users.working([cluster.log_in().session for _ in range(USERS)], THINK_S) as staff:
        for fault in itertools.islice(faults.sequence(seed, NODE_KINDS), count):
            node = rng.choice(site.nodes)
            log(f"triggered on {node}: {', '.join(timers.trigger(node))}")
            inject(cluster.app, fault, staff, rng.choice(_SERVERS))
            wait_uploaded(staff)
            time.sleep(health.OUTAGE / SECOND)  # The status may take this long to show a fault.
            cluster.wait_healthy()
            log("healthy")
        time.sleep(monitoring.DELIVERY / SECOND)
        earlier = len(inbox.received)
        assert earlier, "the receiver gets no alerts, so their absence would prove nothing"
        log(f"no faults for {quiet_s:.0f} s")
        site.each(timers.trigger)
        time.sleep(quiet_s)
        later = titles(*inbox.received[earlier:])
    staff.assert_nothing_lost()
    assert cluster.checksums() == checksums, "the adopted files have changed"
    alerts = [each for each in later if "] warning:" in each or "] critical:" in each]
    assert not alerts, alerts


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--app", type=click.Choice([*APPLICATIONS]), default="odoo")
@click.option("--size", type=click.Choice([*SIZES]), default="small")
@click.option("--faults", "count", type=click.IntRange(1), default=30)
@click.option("--seed", default=1)
@click.option("--quiet", type=click.FloatRange(0), default=30, metavar="MINUTES")
@click.option("--keep", default="", metavar="NAME", help="Keep the site, or use the kept one.")
def main(*, app: str, size: str, count: int, seed: int, quiet: float, keep: str) -> None:
    """Run the soak test, and save the nodes' journals."""
    options = Options(
        prefix=keep or secrets.token_hex(2),
        keeps_sites=bool(keep),
        has_plain=False,
        baseline="",
        period_s=None,
    )
    with closing(Bench(Setup(APPLICATIONS[app], SIZES[size], has_backups=True), options)) as bench:
        cluster = bench.cluster()
        try:
            soak(cluster, count, seed, quiet * 60)
        finally:
            _LOGS.mkdir(parents=True, exist_ok=True)
            for node in cluster.site.nodes:
                (_LOGS / f"{app}-{seed}-{node}.txt").write_text(node.journal("--all"))
            log(f"the journals are in {_LOGS}")
    log("passed")


if __name__ == "__main__":
    main()
