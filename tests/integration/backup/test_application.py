"""`hamgr app restore`, its copy and the drill, judged by users. The backups are on S3."""

import itertools
import json
import math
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
from tests.integration.app.backups import Ledger, s3_repository
from tests.integration.app.harness import KEPT_SITE, App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import ERRORS, Browser
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.soak import faults, health
from tests.soak.background import repeating

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

INTERVAL_S, RESTORE_S = 30, 900
FAULTS = int(os.environ.get("FAULTS", "20"))
FAULT_KINDS = (
    *("power-cut", "isolation", "partition", "one-way-partition", "full-partition", "cold-start"),
    *("frozen-node", "frozen-agent", "killed-server", "killed-worker", "interruption-3s"),
    *("zookeeper-down", "oom-killer"),
)
notes_only = pytest.mark.parametrize("installed", ["notes"], indirect=True)


@pytest.fixture(scope="module", params=["notes", "creme", "wordpress"])
def installed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        directory = cluster.site.directory / "s3" if KEPT_SITE else tmp_path_factory.mktemp("s3")
        with s3_repository(cluster, directory) as options:
            cluster.app.install(f"{options} --set backup.files_interval={INTERVAL_S}s")
            wait_for(lambda: last_drill(cluster.app), "the first drill", RESTORE_S)
            yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    return installed


def last_drill(app: App) -> dict[str, Any]:
    [job] = (each for each in status(app.cluster.site.nodes[0])["jobs"] if "drill" in each["name"])
    assert not job["failure"]
    return dict(job["last_success"] or {})


def moment() -> int:
    """Return a whole second, which all databases can restore, between two requests."""
    time.sleep((at := math.ceil(time.time())) + 1 - time.time())
    return at


def lose_attachment(app: App) -> tuple[Ledger, int]:
    """Return a ledger, and a time at which a deleted attachment still existed."""
    ledger, session = Ledger(), app.log_in()
    ledger.write(session)
    attachment, _ = ledger.upload(session), ledger.upload(session)
    at = moment()
    app.cluster.site.nodes[0].run("hamgr job run crm-backup/files")
    ledger.delete(session, attachment)
    ledger.write(session)
    return ledger, at


def restore_command(at: float | None, options: str = "") -> str:
    return f"hamgr app restore --to {'latest' if at is None else format_time(at)} --yes {options}"


def front_page(browser: Browser) -> tuple[int, str | None]:
    with suppress(*ERRORS), browser.connection() as connection:
        connection.request("GET", "/")
        with connection.getresponse() as response:
            response.read()
            return response.status, response.headers["Retry-After"]
    return 0, None


def test_restore_returns_rows_and_files_behind_a_maintenance_page(app: App) -> None:
    (ledger, at), browser, node = lose_attachment(app), app.browser(), app.cluster.site.nodes[-1]
    seen: list[tuple[float, int, str | None]] = []
    began = time.time()
    with repeating(lambda: seen.append((time.time(), *front_page(browser))), 0.5):
        output = node.run(restore_command(at), RESTORE_S)
    ledger.assert_state(app.log_in(), at)
    failed = [each for each in seen if not 0 < each[1] < 500]
    assert failed and all(code == 503 and retry for _, code, retry in failed)
    closed, opened = failed[0][0] - began, failed[-1][0] - began
    # The drill has timed the backup programs and the application's start, on this machine.
    print(output, last_drill(app)["message"], sep="")  # noqa: T201
    print(f"maintenance page from {closed:.0f} s to {opened:.0f} s")  # noqa: T201
    node.run(f"test -d {re.findall(r'/srv/hamgr/[^ ;]+', output.strip())[-1]}")
    app.cluster.wait_healthy()
    report = json.loads(node.run(f"hamgr report --json --since {format_time(began)}"))["summary"]
    assert report["planned_s"] > report["down_s"] / 2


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
        node.run("hamgr app remove-copy")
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


@notes_only
def test_drill_fails_if_the_restored_application_does_not_work(app: App) -> None:
    node, session = app.holder("db"), app.log_in()
    session.upload(b"content")
    print(node.run("hamgr drill restore", RESTORE_S))  # noqa: T201
    node.run("chmod -x /usr/local/bin/notes")
    try:
        assert node.attempt("hamgr drill restore", RESTORE_S).returncode == 2
    finally:
        node.run("chmod +x /usr/local/bin/notes; systemctl start hamgr-apps")
    node.run("hamgr drill restore", RESTORE_S)
    assert node.run("ls /var/lib/hamgr-copies") == ""


@notes_only
def test_refused_restores_leave_production_alone(app: App) -> None:
    site, at = app.cluster.site, moment()
    node = site.nodes[0]

    def install_version(old: str, new: str) -> None:
        script = f"""sed -i 's/"{old}"/"{new}"/' /usr/local/bin/notes; systemctl start hamgr-apps"""
        site.each(lambda each: each.run(script))

    with app.judged() as staff:
        assert node.attempt(restore_command(at - 86400)).returncode == 1
        assert node.attempt(restore_command(at + 86400)).returncode == 1
        refusal = node.attempt("hamgr database restore --to latest --yes")
        assert refusal.returncode == 1 and "hamgr app restore" in refusal.stderr
        install_version("1.0", "2.0")
        try:
            refusal = node.attempt(restore_command(at), RESTORE_S)
        finally:
            install_version("2.0", "1.0")
            node.run("hamgr job run crm-backup/files")  # It records the version.
        assert refusal.returncode == 1 and "1.0" in refusal.stderr
    staff.assert_no_failure()


@pytest.mark.parametrize("step", ["beside the present data", "replacing the database"])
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


def test_restores_after_random_faults_have_the_state_of_their_time(app: App) -> None:
    site, ledger, began = app.cluster.site, Ledger(), math.ceil(time.time()) + INTERVAL_S
    seed = int(os.environ.get("SEED", random.randrange(10**6)))
    print(f"SEED={seed}")  # noqa: T201
    session, node = app.log_in(), site.nodes[0]
    with repeating(lambda: ledger.work(session), 1):
        wait_for(lambda: ledger.attachments and time.time() > began, "some work")
        for fault in itertools.islice(faults.sequence(seed, FAULT_KINDS), FAULTS):
            inject(app, fault)
        app.cluster.wait_healthy()
    end = moment()
    node.run("hamgr job run crm-backup/files")
    periods = json.loads(node.run("hamgr app backups --json"))["periods"]
    seconds = [at for at in range(began, end) for p in periods if p["start"] <= at <= p["end"]]
    assert periods[-1]["end"] >= end
    for at in (end, *random.Random(seed).sample(seconds, 3)):
        node.run(restore_command(at), RESTORE_S)
        ledger.assert_state(app.log_in(), at, INTERVAL_S)
    app.cluster.wait_healthy()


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
