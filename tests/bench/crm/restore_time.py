"""Measure `hamgr database restore` against pgBackRest's own restore and recovery.

Both restore the same backup from a repository host to the same time, on the primary of an installed
cluster. Each measurement lasts from the command to the first commit on the restored data.
"""

import time
from collections.abc import Iterator, Sequence
from statistics import median

from hamgr.model.database.backups import LAST_PROVEN_RESTORE
from hamgr.model.types import SECOND
from hamgr.options.times import format_time
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.metrics import Figure
from tests.bench.settings import HAMGR
from tests.integration.install.nodes import wait_for
from tests.soak.backups import WithBackups, WithRepositoryHost
from tests.soak.database import running

METRIC, PEER = "time to a writable primary (s)", "pgBackRest"
RUNS, SCALE, OVERHEAD_MAX_S = 3, 10, 10.0
_DATA = "/var/lib/postgresql/plain"
_PLAIN = f"""
cd /; as="runuser -u postgres --"
$as pgbackrest --config=/run/postgresql/hamgr-crm.db/pgbackrest.conf --stanza=crm-crm-db restore \
    --pg1-path={_DATA} --type=time --target="$target" --target-action=promote \
    --target-timeline=current
$as touch {_DATA}/postgresql.conf; echo 'local all all peer' >{_DATA}/pg_hba.conf
$as /usr/lib/postgresql/*/bin/pg_ctl start -D {_DATA} -l {_DATA}/log -o '-p 5434'
until $as psql -p 5434 -c 'CREATE TABLE written ()'; do sleep 0.1; done
"""


def measure_once(cluster: WithBackups) -> Iterator[Value]:
    """Yield the time of each system."""
    node, writer = cluster.holder(), cluster.write()
    cluster.bulk_load(node)
    cluster.wait_written(writer)
    now = time.time()
    target = format_time(now).replace("T", " ").replace("Z", "+00")
    wait_for(lambda: cluster.periods()[-1].end >= now, "the archive")
    began = time.monotonic_ns()
    node.run(f"target='{target}'{_PLAIN}")
    yield Value(METRIC, PEER, (time.monotonic_ns() - began) / SECOND)
    node.run(
        f"runuser -u postgres -- /usr/lib/postgresql/*/bin/pg_ctl stop -D {_DATA}; rm -r {_DATA}"
    )
    timeline, began = writer.commits()[-1].timeline, time.monotonic_ns()
    node.run(f"hamgr database restore --to '{target}' --yes")
    first = next(commit for commit in writer.commits() if commit.timeline > timeline)
    yield Value(METRIC, HAMGR, (first.acknowledged - began) / SECOND)
    writer.stop()
    cluster.site.each(lambda each: each.run("rm -r /var/lib/postgresql/*/main.kept-*"))


def _measure(options: Options) -> Iterator[Value]:
    with running(WithRepositoryHost) as cluster:
        cluster.holder().run(f"cd /; runuser -u postgres -- pgbench -iq -s {SCALE} crm")
        wait_for(lambda: LAST_PROVEN_RESTORE in cluster.details(), "the end of the first drill")
        cluster.holder().run("hamgr database backup")  # Each restore ends with another one.
        for _ in range(options.runs or RUNS):
            cluster.wait_healthy()
            yield from measure_once(cluster)


def _limits(figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    ours, theirs = (values(figures, METRIC, name) for name in (HAMGR, PEER))
    if ours and theirs:
        overhead = median(ours) - median(theirs)
        yield LimitCheck("restore_time, hamgr - pgBackRest (s)", overhead, OVERHEAD_MAX_S)


RESTORE_TIME = Measurement("restore_time", 6, _measure, _limits)
