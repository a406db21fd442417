"""Protected backups, the second repository and old points, on one installed node."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from hamgr.model.database.backups import PROTECTION, SECOND_PROTECTION
from tests.integration.app.backups import ACCESS, Ledger, restore_command, s3_repository
from tests.integration.app.harness import KEPT_SITE, App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import Browser
from tests.integration.install.cluster import status
from tests.integration.install.nodes import CLIENT_ADDRESS, STORAGE, Node, wait_for
from tests.integration.upgrade.wordpress_packages import MIGRATION, Packages
from tests.support import s3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

LIMIT_S = 900
SECOND_REPOSITORY = f"{STORAGE}/second"
WAL_OF_A_DAY = (
    "for i in $(seq 12); do echo 'SELECT txid_current(); SELECT pg_switch_wal();'; done"
    " | runuser -u postgres -- psql -Xq -p 7500"
)
"""A point keeps a margin of WAL files. A real day has far more, but a shortened day would not."""
SHORT_DAYS = {
    "model/retention.py": "DAY_S = 20",
    "app/node/repository.py": "_THINNED_MAX_S = 12",
}


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param], 1) as cluster:
        site = cluster.site
        [node] = site.nodes
        directory = site.directory / "s3" if KEPT_SITE else tmp_path_factory.mktemp("s3")
        with s3_repository(cluster, directory):
            s3.protect(CLIENT_ADDRESS, site.client_command(), "locked")
            node.write("/etc/s3.key", s3.NODES_KEY, 0o600)
            node.write("/etc/s3.secret", s3.NODES_SECRET, 0o600)
            node.write("/etc/dpkg/dpkg.cfg.d/fast", "force-unsafe-io\n")
            node.run(f"mkdir -p {SECOND_REPOSITORY}")
            keys = (
                "files_interval=20s",
                "retention=1d",
                "full_interval=1m",
                f"second_repository={SECOND_REPOSITORY}",
            )
            options = " ".join(f"--set backup.{key}" for key in keys)
            cluster.app.install(f"--backup s3://locked/crm {ACCESS} {options}")
            cluster.wait_healthy()
            yield cluster.app


@contextmanager
def short_days(node: Node) -> Iterator[None]:
    """Shorten a day for the jobs and commands. The node shares the machine's clock."""
    commands = []
    for module, line in SHORT_DAYS.items():
        for file in node.run(f"find /usr/lib/hamgr/releases -path '*/hamgr/{module}'").split():
            uncache = f"rm -f $(dirname {file})/__pycache__/$(basename {file} .py).*"
            node.run(f"sed -i.saved 's/^{line.split()[0]} = .*/{line}/' {file}; {uncache}")
            commands.append(f"mv {file}.saved {file}; {uncache}")
    assert commands
    try:
        yield
    finally:
        node.run("\n".join(commands))


def listing(node: Node) -> dict[str, Any]:
    return dict(json.loads(node.run("hamgr app backup --list --json", LIMIT_S)))


def upgrade(app: App) -> None:
    """Install a version that cannot write to the former schema."""
    if app.product is PRODUCTS["wordpress"]:
        built = Packages(app, MIGRATION)
        install, revert = (f"dpkg -i {built.file(each)}" for each in (built.new, built.old))
    else:
        edit = "sed -i /^VERSION/s/{}/{}/ /usr/local/bin/notes"
        install, revert = edit.format("1.0", "2.0"), edit.format("2.0", "1.0")
    command = f"hamgr app upgrade --yes --install '{install}' --revert '{revert}'"
    app.cluster.site.nodes[0].run(command, LIMIT_S)


def test_status_tells_a_protected_repository_from_a_deletable_one(app: App) -> None:
    [node] = app.cluster.site.nodes
    node.run("hamgr job run crm-backup/protection", LIMIT_S)
    [job] = (each for each in status(node)["jobs"] if each["name"] == "protection")
    expected = {PROTECTION: "protected", SECOND_PROTECTION: "deletable"}
    assert job["last_success"]["details"] == expected
    assert all(state in node.run("hamgr status || true") for state in expected.values())


def test_drill_finds_damage_in_the_second_repository(app: App) -> None:
    [node] = app.cluster.site.nodes
    node.run("hamgr job run crm-backup/second-repository", LIMIT_S)
    packs = f"{SECOND_REPOSITORY}/application/data/*/*"
    node.run(f"shred --exact -n1 {packs}")
    assert node.attempt("hamgr drill restore", LIMIT_S).returncode
    node.run(f"rm {packs}; hamgr drill restore", LIMIT_S)


def test_oldest_point_restores_also_as_a_copy_after_an_upgrade(app: App) -> None:
    [node] = app.cluster.site.nodes
    ledger, session = Ledger(), app.log_in()
    ledger.write(session)
    attachment, _ = ledger.upload(session), ledger.upload(session)
    written = time.time()

    def later_points() -> list[dict[str, Any]]:
        node.run("hamgr app backup", LIMIT_S)
        return [each for each in listing(node)["points"] if each["time"] > written]

    def has_left_the_retention() -> bool:
        if app.product is PRODUCTS["notes"]:
            node.run(WAL_OF_A_DAY)
        node.run("hamgr app backup", LIMIT_S)
        listed = listing(node)
        return all(listed[part][-1]["start"] > at for part in ("database", "files"))

    with short_days(node):
        point = wait_for(later_points, "a weekly point", LIMIT_S)[0]
        at = point["time"]
        assert point["version"] and point["packages"] and point["file_bytes"]
        ledger.delete(session, attachment)
        ledger.write(session)
        wait_for(has_left_the_retention, "the expiry of the time after the point", LIMIT_S)
    node.run(restore_command(at), LIMIT_S)
    ledger.assert_state(app.log_in(), at)
    assert ".hamgr-restore-" in node.attempt("hamgr doctor", LIMIT_S).stdout
    app.cluster.wait_healthy()
    upgrade(app)
    browser = Browser(app.cluster.site.switch, node.address, node.address, "", port=8443)
    app.cluster.cleanup.callback(browser.close)
    node.run(restore_command(at, "--copy"), LIMIT_S)
    try:
        copied = app.product.log_in(browser, app.password)
        ledger.assert_state(copied, at)
        copied.write("migrated")
    finally:
        node.run("hamgr app restore --remove-copy")


@pytest.mark.parametrize("app", ["wordpress"], indirect=True)
def test_restore_removes_code_that_was_planted_after_its_time(app: App) -> None:
    [node] = app.cluster.site.nodes
    content = "/var/lib/wordpress/wp-content"
    installed, planted = f"{content}/plugins/installed.php", f"{content}/mu-plugins/planted.php"
    session = app.log_in()
    node.run("hamgr app backup", LIMIT_S)
    node.run(f"runuser -u www-data -- touch {installed}; sleep 2")
    at = int(time.time())
    node.run(f"sleep 2; runuser -u www-data -- touch -d yesterday {planted}")
    session.write("later")
    node.run("hamgr app backup", LIMIT_S)
    node.run(restore_command(at), LIMIT_S)
    assert node.attempt(f"ls {installed} {planted}").stdout.split() == [installed]
    app.cluster.wait_healthy()
