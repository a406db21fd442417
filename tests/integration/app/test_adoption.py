"""`hamgr app adopt` takes over Tryton from a single server, and from the groups of version 0.3.

The tests share one cluster and run in order.
"""

import json
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import pytest

from hamgr.adapters import certificates
from tests.integration.app import users
from tests.integration.app.harness import INSTALL_S, KEPT_SITE, AppCluster, formed_cluster
from tests.integration.app.products import Tryton, TrytonSession
from tests.integration.app.users import ERRORS, Browser, Session, Staff
from tests.integration.drills.crm_site import restore_dump
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql import tryton, tryton_cache

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

HOST, PEM, WAIT_S = "crm.example.com", "/etc/site.pem", 30
ADOPT = (
    f"hamgr app adopt tryton --yes --address 10.0.0.100/24 --hostname {HOST} --certificate {PEM}"
)
PSQL = "runuser -u postgres -- env -C / psql -XAtc"
NEW_SERVER = (
    "v=$(ls /etc/postgresql); pg_dropcluster --stop $v main; pg_createcluster --start $v main"
)
SETTINGS = """\
[web]
num_proxies = {proxies}
[database]
uri = postgresql://crm:old-password@127.0.0.1:{port}/
path = /var/lib/tryton
[cache]
clean_timeout = 5
[attachment]
filestore = {filestore}
"""
UNIT = """\
[Service]
ExecStart=/opt/tryton/bin/{command}
ExecStopPost=/bin/sh -c 'test ! -e /run/stop-slowly || sleep 8'
Environment=TRYTOND_CONFIG=/etc/tryton/trytond.conf
Environment=TRYTOND_DATABASE_NAMES=crm PYTHONPATH=/etc/tryton
User=www-data
StateDirectory=tryton
AmbientCapabilities=CAP_NET_BIND_SERVICE
TimeoutStopSec={stop_s}
[Install]
WantedBy=multi-user.target
"""
SERVER = "gunicorn --threads 4 --keep-alive 0 --no-control-socket trytond.application:app --bind"
NO_PREPARED_STATEMENTS = """\
import functools, psycopg
psycopg.Connection.connect = functools.partial(psycopg.Connection.connect, prepare_threshold=None)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[AppCluster]:
    with formed_cluster(Tryton()) as formed:
        if not formed.site["n1"].read(PEM):
            authority = certificates.authority(certificates.new_key())
            issued = certificates.issue(authority, HOST, [HOST], timedelta(days=300))
            for node in formed.site.nodes:
                node.write("/etc/site-ca.pem", authority.certificate)
                node.write(PEM, issued.combined, 0o600)
        yield formed
        if not KEPT_SITE:
            print(formed.journals())  # noqa: T201 - pytest shows this only for a failed test


@pytest.fixture(scope="module")
def start_s(cluster: AppCluster) -> float:
    """Run Tryton on n1 alone, with attachments in a directory. Return how long its start takes."""
    n1 = cluster.site["n1"]
    if not n1.read("/etc/tryton/trytond.conf"):
        restore_dump(n1, tryton_cache.installation().dump, "old-password")
    n1.write("/etc/tryton/trytond.conf", SETTINGS.format(proxies=0, port=5432, filestore=True))
    command = f"{SERVER} 0.0.0.0:443 --certfile /etc/tryton/site.pem"
    n1.write("/etc/systemd/system/tryton-server.service", UNIT.format(command=command, stop_s=20))
    n1.run(f"install -o www-data -m 600 {PEM} /etc/tryton; systemctl enable tryton-server")
    n1.flush()
    began = time.monotonic()
    n1.run("systemctl restart tryton-server")
    log_in(cluster, n1.address)
    return time.monotonic() - began


def log_in(cluster: AppCluster, address: str) -> Session:
    authority = cluster.site["n1"].read("/etc/site-ca.pem")
    browser = Browser(cluster.site.switch, address, HOST, authority)
    cluster.cleanup.callback(browser.close)

    def attempt() -> Session | None:
        with suppress(*ERRORS):
            return TrytonSession(browser, tryton.PASSWORD)
        return None

    return wait_for(attempt, "a login")


def revision(node: Node) -> int:
    return int(json.loads(node.run("hamgr config show --applied --json"))["revision"])


def new_start_s(node: Node, name: str) -> float:
    """Return how long the first start of an application's new server has taken on a node."""
    pattern = rf"{name}-app: start of service web succeeded after ([\d.]+) s"
    return float(wait_for(lambda: re.findall(pattern, node.journal("-u", "hamgr")), "a start")[0])


def waited_s(staff: Staff, since: float) -> float:
    """Return the length of all interruptions since that time."""
    staff.wait_served()
    requests = sorted((r for r in staff.requests if r.ended > since), key=lambda r: r.ended)
    served = [since, *(each.ended for each in requests if not each.error)]
    failed = [each.ended for each in requests if each.error]
    gaps = [b - a for a, b in pairwise(served) if b - a > 10 or any(a < t < b for t in failed)]
    print("interruptions:", [round(each, 1) for each in gaps])  # noqa: T201
    return sum(gaps)


@pytest.mark.usefixtures("start_s")
def test_refusals_change_nothing(cluster: AppCluster) -> None:
    n1, n2, n3 = cluster.site.nodes
    before, session = revision(n1), log_in(cluster, n1.address)
    name = session.upload(b"kept")
    assert n1.attempt(f"{ADOPT} --directory attachments=/srv", INSTALL_S).returncode == 1
    n2.run("mv /usr/sbin/haproxy /var/tmp")
    n3.run(f"{PSQL} 'CREATE ROLE other'")
    n1.run("systemd-run --unit front python3 -m http.server 80")
    try:
        wait_for(lambda: n1.run("ss -Hltn sport = :80"), "the other program")
        result = n1.attempt(ADOPT, INSTALL_S)
    finally:
        n1.run("systemctl stop front")
        n2.run("mv /var/tmp/haproxy /usr/sbin; sync -f /usr")
        n3.run(NEW_SERVER)
        n3.flush()
    assert result.returncode == 1
    for remedy in ("apt-get install haproxy", "pg_dropcluster", "--unit front.service"):
        assert remedy in result.stderr
    assert revision(n1) == before and session.download(name) == b"kept"


@pytest.mark.usefixtures("start_s")
def test_application_cannot_run_code_as_the_superuser(cluster: AppCluster) -> None:
    n1, as_application = cluster.site["n1"], "psql postgresql://crm:old-password@127.0.0.1/crm"
    log_in(cluster, n1.address).upload(b"sample")
    # This is a better match for the profile's `sample` than the built-in function.
    n1.write(
        "attack.sql",
        """CREATE FUNCTION public.left(varchar, int) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
            BEGIN RESET SESSION AUTHORIZATION; RESET ROLE; EXCEPTION WHEN OTHERS THEN END;
            RAISE 'running as %', current_user;
        END $$""",
    )
    n1.run(f"{as_application} -f attack.sql")
    try:
        assert "running as crm" in n1.attempt(ADOPT, INSTALL_S).stderr
    finally:
        n1.run(f"{as_application} -c 'DROP FUNCTION public.left'")


def test_single_server_is_adopted_despite_an_error_and_a_power_cut(
    cluster: AppCluster, start_s: float
) -> None:
    n1 = cluster.site["n1"]
    guard = n1.file("/etc/systemd/system/tryton-server.service.d/hamgr-replaced.conf")
    with users.working([log_in(cluster, n1.address) for _ in range(2)]) as staff:
        began = time.monotonic()
        failed = n1.attempt(f"{ADOPT} --set settings.workers=wrong", INSTALL_S)
        print(failed.stdout, failed.stderr)  # noqa: T201
        assert failed.returncode == 1 and "crm-app" in failed.stderr
        restart_s = waited_s(staff, began)

        command = f"{ADOPT} --set settings.workers=1"
        n1.run("touch /run/stop-slowly")
        with ThreadPoolExecutor() as pool:
            cut = pool.submit(n1.attempt, command, INSTALL_S)
            wait_for(lambda: guard.exists() or cut.done(), "the cutover", INSTALL_S)
            wait_for(lambda: not n1.processes("gunicorn") or cut.done(), "the old server's stop")
            assert not cut.done(), cut.result()
            # Tryton does not flush its attachments, so a single server would lose the last ones.
            n1.run("find /var/lib/tryton -type f -mmin -1 -exec sync {} +")
            n1.power_off()
        cluster.site.heal()
        cluster.wait_online()
        assert guard.exists()

        with ThreadPoolExecutor() as pool:
            repeated = pool.submit(n1.run, command, INSTALL_S)
            wait_for(lambda: not guard.exists() or repeated.done(), "the old server", INSTALL_S)
            assert not repeated.done(), repeated.result()
            staff.wait_served()
            began = time.monotonic()
            print(repeated.result())  # noqa: T201
        cutover_s = waited_s(staff, began)
    staff.assert_nothing_lost()
    # The load of the machine changes, so also take the new server's start as a measure.
    assert restart_s + cutover_s < WAIT_S + max(start_s, new_start_s(n1, "crm"))


def test_old_installation_never_runs_again(cluster: AppCluster) -> None:
    n1, session = cluster.site["n1"], log_in(cluster, "10.0.0.100")
    name, listing = session.upload(b"new"), "find /var/lib/tryton -type f"
    kept = n1.run(listing)
    cluster.wait_healthy()
    n1.power_off()
    assert log_in(cluster, "10.0.0.100").download(name) == b"new"
    cluster.site.heal()
    n1.run("systemctl start tryton-server")
    assert n1.attempt("systemctl is-active tryton-server").returncode
    cluster.wait_healthy()
    n1.run(f"hamgr switchover crm-db --to n1 --yes; {ADOPT}", INSTALL_S)
    assert n1.attempt("psql postgresql://crm:old-password@127.0.0.1/crm -c 'SELECT 1'").returncode
    assert kept and n1.run(listing) == kept and session.download(name) == b"new"


def hand_written(cluster: AppCluster) -> None:
    """Replace all with the example of version 0.3, and add HTTPS as its guide did."""
    site, n1 = cluster.site, cluster.site["n1"]
    n1.attempt("hamgr app remove --yes", INSTALL_S)
    site.each(lambda node: node.run(f"{NEW_SERVER}; rm -rf /var/lib/tryton"))
    restore_dump(n1, tryton_cache.installation().dump, "old-password")
    for node in site.nodes:
        node.write("/etc/tryton/pooler-password", "old-password\n", 0o600)
        node.write("/etc/tryton/sitecustomize.py", NO_PREPARED_STATEMENTS)
        settings = SETTINGS.format(proxies=1, port=6432, filestore=False)
        node.write("/etc/tryton/trytond.conf", settings)
        units = {"tryton": f"{SERVER} 0.0.0.0:8000", "tryton-cron": "trytond-cron -d crm -n 1"}
        for name, command in units.items():
            text = UNIT.format(command=command, stop_s=1).replace("StateDirectory=tryton\n", "")
            node.write(f"/etc/systemd/system/{name}.service", text.partition("[Install]")[0])
    site.each(lambda node: node.run("systemctl daemon-reload; systemctl disable --now pgbouncer"))
    example = Path(__file__).with_name("tryton-0.3.toml").read_text()
    groups = (
        example[example.index("[group.crm]") :]
        .replace('"0.0.0.0:80"', f'"0.0.0.0:443"\nredirect_port = 80\ncert_file = "{PEM}"')
        .replace('http = "http://10.', f'host = "{HOST}"\nverify = false\nhttp = "https://10.')
    )
    n1.write("0.3.toml", f"{n1.run('hamgr config show --applied')}\n{groups}")
    n1.run("hamgr config apply --yes --no-rollback --no-test 0.3.toml", INSTALL_S)


def test_groups_of_version_0_3_are_converted(cluster: AppCluster) -> None:
    n2 = cluster.site["n2"]
    if "[group.web]" not in n2.read("/etc/hamgr/hamgr.toml"):
        hand_written(cluster)
    cluster.wait_healthy()
    identity = (
        f"{PSQL} 'SELECT system_identifier, pg_postmaster_start_time() FROM pg_control_system()'"
    )
    before = cluster.site.each(lambda node: node.run(identity))
    with users.working([log_in(cluster, "10.0.0.101") for _ in range(2)]) as staff:
        began = time.monotonic()
        command = "hamgr app adopt tryton --name sales --yes --set settings.workers=1"
        print(n2.run(command, INSTALL_S))  # noqa: T201
        seconds = waited_s(staff, began)
    staff.assert_nothing_lost()
    assert cluster.site.each(lambda node: node.run(identity)) == before
    shown = json.loads(n2.run("hamgr config show --json"))["config"]
    assert [*shown["group"]] == ["crm"] and [*shown["app"]] == ["sales"]
    assert not any(node.processes("--bind 0.0.0.0:8000") for node in cluster.site.nodes)
    cluster.wait_healthy()
    n2.run("hamgr switchover crm --yes")
    staff.sessions[0].write("after a switchover")
    assert seconds < WAIT_S + new_start_s(n2, "sales")
