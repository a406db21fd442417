"""`hamgr app restore`, its copy, the drill and the loss of the site, judged by users.

A product has one node, or three for the tests with a failover. Its backups are on S3. The last test
replaces all nodes.
"""

import itertools
import json
import os
import random
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from hamgr.options.times import format_time
from tests.integration.app import plain_restore
from tests.integration.app.backups import (
    ACCESS,
    Ledger,
    damaged,
    give_access,
    last_drill,
    lose_attachment,
    moment,
    restore_command,
    s3_repository,
)
from tests.integration.app.harness import INSTALL_S, KEPT_SITE, TIMING, App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import ERRORS, Browser
from tests.integration.install.nodes import Node, wait_for
from tests.soak import faults, health
from tests.soak.background import repeating
from tests.support import s3
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

INTERVAL_S, RESTORE_S, OVERHEAD_MAX_S = 60, 900, 15
FAULTS = int(os.environ.get("FAULTS", "20"))
FAULT_KINDS = (
    *("power-cut", "isolation", "partition", "one-way-partition", "full-partition", "cold-start"),
    *("frozen-node", "frozen-agent", "killed-server", "killed-worker", "interruption-3s"),
    *("zookeeper-down", "oom-killer"),
)
BROKEN_START = {
    "creme": (
        "echo 1 / 0 | install -Dm644 /dev/stdin /etc/creme/creme_settings.py",
        "rm /etc/creme/creme_settings.py",
    ),
    "wordpress": ("chmod -x /usr/sbin/apache2", "chmod +x /usr/sbin/apache2"),
}
"""By profile, the commands that make a server fail at its next start, and that undo this."""
FENCE = '[fence.old]\ncommand = "/bin/true"\nnodes = ["n1"]\nstatus = false\n'
three_nodes = pytest.mark.parametrize("installed", ["creme-3", "wordpress-3"], indirect=True)


@pytest.fixture(scope="module", params=["creme-1", "wordpress-1"])
def installed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[App]:
    product, count = request.param.split("-")
    with formed_cluster(PRODUCTS[product], int(count)) as cluster:
        directory = cluster.site.directory / "s3" if KEPT_SITE else tmp_path_factory.mktemp("s3")
        with s3_repository(cluster, directory) as options:
            keys = (f"files_interval={INTERVAL_S}s", f"archive_interval={INTERVAL_S // 2}s")
            cluster.app.install(" --set backup.".join((options, *keys)))
            wait_for(lambda: last_drill(cluster.app), "the first drill", RESTORE_S)
            yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    installed.delete_kept_data()
    return installed


def front_page(browser: Browser) -> tuple[int, str | None]:
    with suppress(*ERRORS), browser.connection() as connection:
        connection.request("GET", "/")
        with connection.getresponse() as response:
            response.read()
            return response.status, response.headers["Retry-After"]
    return 0, None


def change_version_by_hand(app: App, version: str) -> None:
    """Another major version would need a migration, and fail the later tests on this cluster."""
    script = f"""sed -i 's/^VERSION = .*/VERSION = "{version}"/' /usr/local/bin/notes"""
    app.cluster.site.each(lambda each: each.run(f"{script}; systemctl start hamgr-apps"))


@pytest.mark.parametrize("installed", ["notes-3"], indirect=True)
def test_data_of_another_version_is_refused(app: App) -> None:
    site, at = app.cluster.site, moment()
    with app.judged() as staff:
        change_version_by_hand(app, "1.1")
        refusals = [site.nodes[0].attempt(restore_command(at), RESTORE_S)]
        # This backup records the new version, which later tests on this cluster restore (L505).
        site.nodes[0].run("hamgr job run crm-backup/files")
        refusals.append(site.nodes[0].attempt(restore_command(at), RESTORE_S))
        assert all(each.returncode == 1 and "1.0" in each.stderr for each in refusals)
    staff.assert_no_failure()


@known_limitation("L505")
@pytest.mark.parametrize("installed", ["notes-3"], indirect=True)
def test_time_just_after_a_change_by_hand_has_the_new_version(app: App) -> None:
    node = app.cluster.site.nodes[0]
    node.run("hamgr group stop crm-backup --yes")
    change_version_by_hand(app, "1.2")
    at = moment()
    node.run("hamgr group start crm-backup")
    app.cluster.wait_healthy()
    node.run("hamgr job run crm-backup/files")
    result = node.attempt(restore_command(at), RESTORE_S)
    if result.returncode:
        assert "--accept-version" in result.stderr
        node.run(f"{restore_command(at)} --accept-version", RESTORE_S)
    app.cluster.wait_healthy()
    expect(not result.returncode, "the data of the installed version is restored")


def test_restore_returns_rows_and_files_soon_and_behind_a_maintenance_page(app: App) -> None:
    (ledger, at), browser, node = lose_attachment(app), app.browser(), app.cluster.site.nodes[-1]
    programs_s = plain_restore.seconds(app, at)
    seen: list[tuple[int, str | None, float]] = []
    began, began_at = time.monotonic(), time.time()
    with repeating(lambda: seen.append((*front_page(browser), time.monotonic())), 0.5):
        output = node.run(restore_command(at), RESTORE_S)
        wait_for(lambda: 0 < seen[-1][0] < 500, "a served user")
    ledger.assert_state(app.log_in(), at)
    failed = [each for each in seen if not 0 < each[0] < 500]
    assert failed and all(code == 503 and retry for code, retry, _ in failed)
    served = seen[seen.index(failed[-1]) + 1][2]
    start_s = served - min(map(server_started, app.servers()))
    print(  # noqa: T201
        f"{output}maintenance page after {failed[0][2] - began:.1f} s, served after "
        f"{served - began:.1f} s; the programs alone {programs_s:.1f} s, the application's start "
        f"{start_s:.1f} s; load {os.getloadavg()[0]:.0f}"
    )
    node.run(f"test -d {re.findall(r'/srv/hamgr/[^ ;]+', output.strip())[-1]}")
    app.cluster.wait_healthy()
    report = json.loads(node.run(f"hamgr report --json --since {format_time(began_at)}"))["summary"]
    assert report["planned_s"] > report["down_s"] / 2
    # Whether the benchmark's limit is met depends on the machine, so the failure cannot be strict.
    if (excess_s := served - began - programs_s - start_s) > OVERHEAD_MAX_S:
        pytest.xfail(f"benchmarks.md: hamgr added {excess_s:.1f} s to the restore")


@pytest.mark.parametrize("installed", ["notes-3"], indirect=True)
def test_first_work_after_a_restore_survives_the_loss_of_the_primary(app: App) -> None:
    (_, at), primary, ledger = lose_attachment(app), app.holder("db"), Ledger()
    primary.run(restore_command(at), RESTORE_S)
    session = app.log_in()
    ledger.write(session)
    ledger.upload(session)
    primary.power_off()

    def is_verified() -> bool:
        with suppress(*ERRORS):
            ledger.assert_state(app.log_in(), time.time())
            return True
        return False

    wait_for(is_verified, "a served user", RESTORE_S)


def server_started(node: Node) -> float:
    """Return when systemd last began to start the server. The nodes have this machine's clock."""
    show = "systemctl show --value -p InactiveExitTimestampMonotonic hamgr-app-crm.web.service"
    return int(node.run(show)) / 1e6


def test_copy_shows_what_was_deleted_and_reaches_nothing(app: App) -> None:
    (ledger, at), node = lose_attachment(app), app.cluster.site.nodes[-1]
    browser = Browser(app.cluster.site.switch, node.address, node.address, "", port=8443)
    app.cluster.cleanup.callback(browser.close)
    print(node.run(restore_command(at, "--copy"), RESTORE_S))  # noqa: T201
    try:
        session = app.product.log_in(browser, app.password)
        ledger.assert_state(session, at)
        session.write(reference := secrets.token_hex(8))
        session.upload(reference.encode())
        assert reference not in app.log_in().records()
        assert node.attempt(f"grep -rl {reference} /srv/hamgr/crm").stdout == ""
        assert node.address in node.run("hamgr status")
        assert_confined(node)
        browser.hostname = app.hostname  # Production's cookies would be replaced.
        with browser.connection() as connection:
            connection.request("GET", "/", headers={"Host": f"{app.hostname}:8443"})
            assert node.address in connection.getresponse().headers["Location"]
    finally:
        node.run("hamgr app restore --remove-copy")
    assert node.run("ls /var/lib/hamgr-copies; systemctl list-units -q --all 'hamgr-copy*'") == ""


def assert_confined(node: Node) -> None:
    """Examine the server as the kernel has it."""
    unit = node.run("systemctl show --value -p MainPID hamgr-copy.crm.web.service").strip()
    pid = node.run(f"cat /proc/{unit}/task/{unit}/children").strip()
    inside = f"nsenter --target {pid} --mount --net --pid"
    assert node.run(f"{inside} ip -o link").count("\n") == 1
    assert node.attempt(f"{inside} touch /var/spool/letter").returncode
    assert node.attempt(f"{inside} sh -c 'grep -ls gluster[f]s /proc/*/comm'").stdout == ""
    assert re.search(r"Seccomp:\s+2", node.run(f"cat /proc/{pid}/status"))


def test_drill_fails_if_the_restored_application_does_not_work(app: App) -> None:
    node, (damage, repair) = app.holder("db"), BROKEN_START[app.product.profile]
    app.log_in().upload(b"content")
    node.run(damage)
    try:
        failed = node.attempt("hamgr drill restore", RESTORE_S)
    finally:
        node.run(f"{repair}; systemctl start hamgr-apps")
    assert failed.returncode == 2 and "web" in failed.stderr
    print(failed.stderr, node.run("hamgr drill restore", RESTORE_S))  # noqa: T201
    assert node.run("ls /var/lib/hamgr-copies") == ""


def test_impossible_time_wrong_key_and_damaged_backups_leave_production_alone(app: App) -> None:
    site, node = app.cluster.site, app.cluster.site.nodes[0]

    def refusal(command: str) -> str:
        result = node.attempt(command, RESTORE_S)
        print(result.stderr)  # noqa: T201
        assert result.returncode == 1
        return result.stderr

    app.log_in().upload(os.urandom(200_000).hex().encode())
    at = moment()
    node.run("hamgr job run crm-backup/files")
    node.write("wrong.key", secrets.token_hex(32), 0o600)
    with app.judged() as staff:
        for impossible in (at - 86400, at + 86400):
            refusal(restore_command(impossible))
        assert "hamgr app restore" in refusal("hamgr database restore --to latest --yes")
        wrong_key = app.configure_command("--set backup.encryption_key_file=$PWD/wrong.key")
        assert "passphrase" in refusal(wrong_key)
        with damaged(site, "crm/application/"):
            assert "crm/application" in refusal(restore_command(at))
        with damaged(site, "crm/database/(?!archive/)"):
            assert "damaged" in refusal(restore_command(at))
    staff.assert_no_failure()


@pytest.mark.parametrize(
    "step", ["beside the present data", "replacing the files", "replacing the database"]
)
@three_nodes
def test_restore_finishes_after_a_power_cut_of_the_primary(app: App, step: str) -> None:
    (ledger, at), primary = lose_attachment(app), app.holder("db")
    node = app.cluster.others(primary)[0]
    node.run(restore_command(at, "--no-wait"))

    def has_begun() -> bool:
        last = json.loads(node.run("hamgr operation list --json"))["operations"][-1]
        assert last["state"] == "running"
        return any(step in line for line in last["log"])

    wait_for(has_begun, step)
    primary.power_off()
    node.run("hamgr operation wait", RESTORE_S)
    ledger.assert_state(app.log_in(), at)


@three_nodes
def test_restores_after_random_faults_have_the_state_of_their_time(app: App) -> None:
    seed = int(os.environ.get("SEED", random.randrange(10**6)))
    print(f"SEED={seed}")  # noqa: T201
    ledger, session, node = Ledger(), app.log_in(), app.cluster.site.nodes[0]
    ledger.write(session)
    ledger.upload(session)
    began = moment()
    with repeating(lambda: ledger.work(session), 1):
        for fault in itertools.islice(faults.sequence(seed, FAULT_KINDS), FAULTS):
            inject(app, fault)
        app.cluster.wait_healthy()
        recovered = moment()
        node.run("hamgr job run crm-backup/files")
        periods = json.loads(node.run("hamgr app backup --list --json"))["periods"]
    end = periods[-1]["end"]
    seconds = [at for at in range(began, end) for p in periods if p["start"] <= at <= p["end"]]
    deleted = sum(each.deletion.acknowledged < end for each in ledger.attachments)
    print(  # noqa: T201
        f"{len(ledger.records)} records, {len(ledger.attachments)} uploads, {deleted} deletions; "
        f"{len(seconds)} of {end - began} s are recoverable"
    )
    assert deleted and end >= recovered
    for at in (end, *random.Random(seed).sample(seconds, 3)):
        node.run(restore_command(at), RESTORE_S)
        ledger.assert_state(app.log_in(), at, INTERVAL_S)
        app.delete_kept_data()
        print(format_time(int(time.time())), "restored", format_time(at))  # noqa: T201


def inject(app: App, fault: faults.Fault) -> None:
    """Inject and undo a fault of the soak test, and wait until the database has all its members."""
    cluster, primary = app.cluster, app.holder("db")
    victim: Any = SimpleNamespace(
        site=cluster.site,
        nodes=cluster.site.nodes,
        blocked=[],
        cleanup=cluster.cleanup,
        server_pattern=r"bin/postgres -D|/mariadbd ",
    )
    roles, undos = dict(zip(faults.Target, (primary, *cluster.others(primary)), strict=True)), []
    for step in fault.steps:
        print(format_time(int(time.time())), step, flush=True)  # noqa: T201
        kind = faults.KINDS[step.kind]
        undos.append(kind.inject(victim, roles[step.target]))
        time.sleep(kind.onset_s + step.pause_s)
    if fault.awaits_writes:
        app.log_in()
    for undo in undos if fault.undo_in_order else reversed(undos):
        undo()
    cluster.site.heal()

    def has_recovered() -> bool:
        # The next fault may hit while the backups are still catching up.
        found = health.api_problems(primary)
        if "service_crashing" in found:
            primary.attempt("hamgr clear crm-db --yes")
        return found.keys() <= {"not_recoverable", "job_failed", "job_overdue", "archive_failing"}

    app.log_in()
    wait_for(has_recovered, "the recovery", 400)


@three_nodes
def test_one_command_recovers_the_application_after_the_loss_of_all_nodes(app: App) -> None:
    cluster, site, old = app.cluster, app.cluster.site, app.cluster.site.nodes
    ledger, session, file = Ledger(), app.log_in(), "/etc/hamgr/hamgr.toml"
    ledger.write(session)
    ledger.upload(session)
    worked_since = moment()
    passphrase, old_key, authority = map(
        old[0].read, ("/etc/hamgr/crm-backup.key", "/etc/hamgr/cluster.key", "/etc/s3.pem")
    )
    certificate = app.browser().certificate()
    old[0].write(file, old[0].read(file).replace("[cluster]\n", f"{FENCE}[cluster]\n", 1))
    old[0].run("hamgr config apply --yes")
    while time.time() < worked_since + INTERVAL_S + 5:
        ledger.write(session)
        ledger.upload(session)
        time.sleep(2)
    lost_at = time.time()
    site.power_off()

    new = [site.add(number, {}) for number in (4, 5, 6)]
    for node in old:
        site.discard(node)
    give_access(site, authority)
    site.each(cluster.prepare)  # Commands 1 to 3, with the application's own software.
    first, app.vip = new[0], "10.0.0.101"
    nodes = " ".join(f"--node {node}={node.address}" for node in new)
    command = (
        f"hamgr init --from-backup s3://{s3.BUCKET}/crm {nodes} --ssh --vip {app.vip}/24 {ACCESS} "
        f"--timing {TIMING} --set backup.encryption_key_file=passphrase"
    )
    for text, option in (("not the right passphrase", "--old-site-down"), (passphrase, "")):
        first.write("passphrase", text, 0o600)
        assert first.attempt(f"{command} {option}").returncode == 1
        assert not first.read(file)
    began = time.time()
    output = first.run(f"{command} --old-site-down", INSTALL_S)  # Command 4

    session = app.log_in()
    found = session.records()
    missing = [each.acknowledged for name, each in ledger.records.items() if name not in found]
    loss_s = lost_at - min(missing, default=lost_at)
    print(f"{output}{time.time() - began:.0f} s; the records of {loss_s:.0f} s are lost")  # noqa: T201
    saved = [e for e in ledger.attachments if e.upload.acknowledged < lost_at - INTERVAL_S]
    assert loss_s <= INTERVAL_S and saved
    assert [each.name for each in saved if session.download(each.name) != each.content] == []
    assert app.browser().certificate() == certificate
    assert first.read("/etc/hamgr/cluster.key") != old_key
    assert "fence.old" in output and "[fence.old]" not in first.run("hamgr config show")

    session.write("recovered")
    first.run(f"{command} --old-site-down", INSTALL_S)
    assert "recovered" in session.records()
    # The database is newer than the files, so the drill reports rows without a file, and advises
    # deleting them. The rows of the very last uploads are lost too.
    for each in ledger.attachments[len(saved) :]:
        with suppress(*ERRORS):
            if session.download(each.name) == each.content:
                continue
        with suppress(*ERRORS, ValueError):
            session.delete(each.name)
    first.run("hamgr app backup", RESTORE_S)
    wait_for(lambda: not first.attempt("hamgr drill restore", RESTORE_S).returncode, "a drill", 300)
    cluster.wait_healthy()
    shown = new[1].run("hamgr app backup; hamgr app backup --list; hamgr status -v", 600)
    print(shown)  # noqa: T201
    shown += output + "".join(node.journal() for node in new)
    assert [secret for secret in (passphrase.strip(), s3.SECRET) if secret in shown] == []
