"""`hamgr app adopt` takes over from a single server.

The tests of each product share one cluster and run in order.
"""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest

from tests.integration.app import users
from tests.integration.app.adoption import OPERATION, Adoption
from tests.integration.app.harness import (
    INSTALL_S,
    KEPT_SITE,
    AppCluster,
    await_operation,
    formed_cluster,
)
from tests.integration.app.single_servers import (
    PSQL,
    SINGLE_SERVERS,
    SingleNotes,
    SingleServer,
)
from tests.integration.app.users import Staff
from tests.integration.install.nodes import Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

CONTENT = b"a file of plain text\n"
WAIT_S = 30
"""How long users may wait in all, besides the application's start."""
SLOW_S = 3
"""A longer request counts as an interruption, even if it succeeds."""
NEW_SERVER = (
    "v=$(ls /etc/postgresql); pg_dropcluster --stop $v main; pg_createcluster --start $v main"
)


@pytest.fixture(scope="module", params=SINGLE_SERVERS)
def old(request: pytest.FixtureRequest) -> SingleServer:
    return SINGLE_SERVERS[request.param]


only_notes = pytest.mark.parametrize("old", ["notes"], indirect=True)


@pytest.fixture
def notes(old: SingleServer) -> SingleNotes:
    assert isinstance(old, SingleNotes)
    return old


@pytest.fixture(scope="module")
def cluster(old: SingleServer) -> Iterator[AppCluster]:
    """Yield a cluster without groups, in which n1 runs the application alone."""
    with formed_cluster(old.product) as formed:
        Adoption(formed.app, old).start_single_server()
        yield formed
        if not KEPT_SITE:
            print(formed.journals())  # noqa: T201 - pytest shows this only for a failed test


@pytest.fixture
def adoption(cluster: AppCluster, old: SingleServer) -> Adoption:
    return Adoption(cluster.app, old)


def revision(node: Node) -> int:
    return int(json.loads(node.run("hamgr config show --applied --json"))["revision"])


def start_s(adoption: Adoption, node: Node, unit: str) -> float:
    """Restart a unit, and return the time until a user has logged in."""
    node.run(f"systemctl stop {unit}")
    began = time.monotonic()
    node.run(f"systemctl start {unit}")
    adoption.log_in()
    return time.monotonic() - began


def wait_written(staff: Staff) -> None:
    now, requests = time.monotonic(), staff.requests
    wait_for(
        lambda: any(r.began > now and r.reference and not r.error for r in requests), "a write"
    )


def waited_s(staff: Staff, since: float) -> float:
    """Return the length of all interruptions since that time. Only a written record ends one."""
    wait_written(staff)
    requests = sorted((r for r in staff.requests if r.ended > since), key=lambda r: r.ended)
    served = [since, *(each.ended for each in requests if each.reference and not each.error)]
    failed = [each.ended for each in requests if each.error or each.ended - each.began > SLOW_S]
    gaps = [b - a for a, b in pairwise(served) if any(a < t <= b for t in failed)]
    print("interruptions:", [round(each, 1) for each in gaps])  # noqa: T201
    return sum(gaps)


@only_notes
def test_refusals_change_nothing(cluster: AppCluster, adoption: Adoption) -> None:
    n1, n2, n3 = cluster.site.nodes
    before, session = revision(n1), adoption.log_in()
    name = session.upload(b"kept")
    assert n1.attempt(adoption.command("--directory uploads=/absent"), INSTALL_S).returncode == 1
    n2.run("mv /usr/sbin/haproxy /var/tmp")
    n3.run(f"{PSQL} 'CREATE ROLE other'")
    n1.run("systemd-run --unit front python3 -m http.server 80")
    try:
        wait_for(lambda: n1.run("ss -Hltn sport = :80"), "the other program")
        result = n1.attempt(adoption.command(), INSTALL_S)
    finally:
        n1.run("systemctl stop front")
        n2.run("mv /var/tmp/haproxy /usr/sbin; sync -f /usr")
        n3.run(NEW_SERVER)
        n3.flush()
    assert result.returncode == 1
    for remedy in ("apt-get install haproxy", "pg_dropcluster", "--unit front.service"):
        assert remedy in result.stderr
    assert revision(n1) == before and session.download(name) == b"kept"


@only_notes
def test_application_cannot_run_code_as_the_superuser(
    cluster: AppCluster, notes: SingleNotes, adoption: Adoption
) -> None:
    n1, key = cluster.site["n1"], "old_paths"
    sample = 'sample = "SELECT name FROM names"'
    n1.write("sampled.toml", n1.read("notes.toml").replace(key, f"{sample}\n{key}"))
    n1.write(
        "attack.sql",
        """CREATE FUNCTION attack() RETURNS text LANGUAGE plpgsql AS $$ BEGIN
            BEGIN RESET SESSION AUTHORIZATION; RESET ROLE; EXCEPTION WHEN OTHERS THEN END;
            RAISE 'running as %', current_user;
        END $$; CREATE VIEW names AS SELECT attack() AS name""",
    )
    n1.run(f'{notes.client} "$(cat attack.sql)"')
    try:
        assert (
            "running as crm"
            in n1.attempt(adoption.command(profile="./sampled.toml"), INSTALL_S).stderr
        )
    finally:
        n1.run(f"{notes.client} 'DROP FUNCTION attack CASCADE'")


def test_single_server_is_adopted_despite_an_error_and_power_cuts(
    cluster: AppCluster, old: SingleServer, adoption: Adoption
) -> None:
    (n1, _, n3), (key, wrong, right) = cluster.site.nodes, old.setting
    limit_s = WAIT_S + start_s(adoption, n1, old.unit)
    sessions = [adoption.log_in() for _ in range(2)]
    with users.working(sessions) as staff, ThreadPoolExecutor() as pool:
        # Another node fails just as the database restarts, and the new servers cannot start.
        # A new backend has its server's command line at first, so several processes can match.
        began, server = time.monotonic(), set(n1.processes(old.database_process))
        assert server
        command = adoption.command(f"--set 'settings.{key}={wrong}'")
        run = pool.submit(n1.attempt, command, INSTALL_S)
        wait_for(
            lambda: server.isdisjoint(n1.processes(".")) or run.done(), "the restart", INSTALL_S
        )
        assert not run.done(), run.result()
        n3.power_off()
        try:
            wait_written(staff)
        finally:
            cluster.site.heal()
        print(run.result().stdout, run.result().stderr)  # noqa: T201
        assert run.result().returncode == 1 and "crm-app" in run.result().stderr
        restart_s = waited_s(staff, began)

        # The old server's node fails in the middle of the cutover, and no operator acts.
        adoption.cut_power_at_cutover(f"--set settings.{key}={right}")
        wait_written(staff)
        served_at = time.monotonic()
        assert "cannot be set up" not in await_operation(n3, OPERATION)
        # The second cutover can begin before the old installation has served anybody again.
        cutover_s = waited_s(staff, min(served_at, adoption.stopped_at()))
    staff.assert_nothing_lost()
    print(f"users waited {restart_s + cutover_s:.0f} s; the limit is {limit_s:.0f} s")  # noqa: T201
    assert restart_s + cutover_s <= limit_s


def test_old_installation_never_runs_again(
    cluster: AppCluster, old: SingleServer, adoption: Adoption
) -> None:
    n1, session = cluster.site["n1"], cluster.app.log_in()
    name = session.upload(CONTENT)
    listing = f"find {old.files}* -type f"  # A directory that was in the way has a suffix.
    kept = n1.run(listing)
    cluster.wait_healthy()
    n1.power_off()
    assert cluster.app.log_in().download(name) == CONTENT
    cluster.site.heal()
    n1.run(f"systemctl start {old.unit}")
    assert n1.attempt(f"systemctl is-active {old.unit}").returncode
    cluster.wait_healthy()
    n1.run(f"hamgr switchover crm-db --to n1 --yes; {adoption.command()}", INSTALL_S)
    assert n1.attempt(f"{old.client} 'SELECT 1'").returncode
    assert kept and n1.run(listing) == kept and session.download(name) == CONTENT
