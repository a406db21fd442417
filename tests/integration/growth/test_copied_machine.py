"""The disks of the only node boot in another machine, which may be a move or a copy (28.12)."""

import hashlib
import json
from collections.abc import Iterator

import pytest

from tests.integration.app.backups import Ledger, last_drill, moment, restore_command
from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.products import PRODUCTS
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import STORAGE, Site, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]

WRITERS = (
    "hamgr app backup",
    "hamgr database backup",
    "hamgr job run crm-backup/files",
)


@pytest.fixture(params=["notes", "wordpress"])
def app(request: pytest.FixtureRequest) -> Iterator[App]:
    with fresh_machines(PRODUCTS[request.param]) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        wait_for(lambda: last_drill(cluster.app), "the first drill", INSTALL_S)
        cluster.wait_healthy()
        yield cluster.app


def repository(site: Site) -> set[tuple[str, str]]:
    """Return the path and the digest of each file."""
    top = site.directory / "storage"
    return {
        (str(file.relative_to(top)), hashlib.sha256(file.read_bytes()).hexdigest())
        for file in top.rglob("*")
        if file.is_file()
    }


def test_other_machine_serves_users_but_writes_backups_only_after_a_confirmation(app: App):
    site = app.cluster.site
    [node] = site.nodes
    ledger = Ledger()
    ledger.write(app.log_in())
    node.flush()
    node.move_disks()
    original = repository(site)
    assert original
    site.heal()

    session = app.log_in()
    ledger.write(session)
    attachment = ledger.upload(session)
    held_at = moment()
    app.holder("backup")
    # Each command either writes or meets the hold, so the comparison needs no waiting time.
    results = [node.attempt(command, INSTALL_S) for command in WRITERS]
    assert not repository(site) ^ original
    for result in results:
        assert result.returncode and "--old-site-down" in result.stdout + result.stderr, result
    wait_for(lambda: "not_recoverable" in problem_codes(node), "the report")
    wait_for(lambda: "--old-site-down" in str(status(node)["problems"]), "the remedy")
    assert status(node)["health"] != "healthy"

    # The second boot in this machine must not count as its ordinary reboot.
    node.reboot()
    session = app.log_in()
    ledger.write(session)
    assert node.attempt(WRITERS[1], INSTALL_S).returncode
    assert not repository(site) ^ original

    node.run("hamgr app backup --old-site-down", INSTALL_S)
    app.cluster.wait_healthy()
    periods = json.loads(node.run("hamgr app backup --list --json"))["database"]
    # Only the held logs lead from an earlier backup of the database to this time.
    assert any(each["start"] <= held_at <= each["end"] for each in periods), (held_at, periods)

    at = moment()
    node.run("hamgr job run crm-backup/files")
    session = app.log_in()
    ledger.delete(session, attachment)
    ledger.write(session)
    node.run(restore_command(at), INSTALL_S)
    ledger.assert_state(app.log_in(), at)

    node.reboot()
    app.cluster.wait_healthy()


@pytest.mark.parametrize("app", ["notes"], indirect=True)
def test_copy_with_another_repository_needs_no_confirmation(app: App):
    site = app.cluster.site
    [node] = site.nodes
    node.flush()
    node.move_disks()
    original = repository(site)
    site.heal()
    app.log_in().write("copy")
    wait_for(lambda: "not_recoverable" in problem_codes(node), "the report")

    node.run(f"mkdir {STORAGE}/copy")
    app.configure(f"--backup {STORAGE}/copy")
    node.run("hamgr app backup", INSTALL_S)
    app.cluster.wait_healthy()
    assert {each for each in repository(site) if not each[0].startswith("copy/")} == original
