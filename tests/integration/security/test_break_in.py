"""The runbook docs/how-to/break-in.md, on one node. The tests run in this order."""

import re
from collections.abc import Iterator

import pytest

from hamgr.options.times import format_time
from tests.integration.app.backups import ACCESS, Ledger, moment, s3_repository
from tests.integration.app.harness import INSTALL_S, KEPT_SITE, TIMING, App, fresh_machines
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import ERRORS, Browser, Session
from tests.integration.install.nodes import CLIENT_ADDRESS, Node
from tests.support import s3
from tests.support.lost_sites import ROOT_JOB

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

PASSPHRASE = "/etc/hamgr/crm-backup.key"
KEYS = (PASSPHRASE, "/etc/hamgr/cluster.key", "/etc/hamgr/apps/crm/ca.pem")


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[App]:
    with fresh_machines(PRODUCTS[request.param]) as cluster:
        site = cluster.site
        directory = site.directory / "s3" if KEPT_SITE else tmp_path_factory.mktemp("s3")
        with s3_repository(cluster, directory):
            s3.protect(CLIENT_ADDRESS, site.client_command(), "locked")
            site["n1"].write("/etc/s3.key", s3.NODES_KEY, 0o600)
            site["n1"].write("/etc/s3.secret", s3.NODES_SECRET, 0o600)
            interval = "--set backup.archive_interval=10s"
            cluster.app.install(f"--backup s3://locked/crm {ACCESS} {interval}")
            cluster.wait_healthy()
            yield cluster.app


def database_password(node: Node) -> str:
    return node.run("hamgr app run -- env | sed -nE 's/^(PGPASSWORD|MYSQL_PWD)=//p'").strip()


def assert_revoked(app: App, password: str) -> None:
    [node] = app.cluster.site.nodes
    client = "psql -c" if app.product is PRODUCTS["notes"] else "mariadb -e"
    login = "hamgr app run -- env PGPASSWORD={0} MYSQL_PWD={0} {1} 'SELECT 1'"
    node.run(login.format(database_password(node), client))
    assert node.attempt(login.format(password, client)).returncode


def prepare_recovery(app: App, node: Node, authority: str, passphrase: str) -> str:
    """Give a fresh machine the software and new S3 keys. Return the command's beginning."""
    for each in app.cluster.site.nodes:
        each.run(f"echo {CLIENT_ADDRESS} s3.test >>/etc/hosts")
    app.cluster.prepare(node)
    node.write("/etc/s3.key", s3.KEY, 0o600)
    node.write("/etc/s3.secret", s3.SECRET, 0o600)
    node.write("/etc/s3.pem", authority)
    node.write("passphrase", passphrase, 0o600)
    return (
        f"hamgr init --from-backup s3://locked/crm --node {node}={node.address} {ACCESS} "
        f"--timing {TIMING} --set backup.encryption_key_file=passphrase"
    )


def saved_work(app: App, session: Session) -> tuple[Ledger, int]:
    ledger = Ledger()
    ledger.write(session)
    ledger.upload(session)
    at = moment()
    app.cluster.site["n1"].run("hamgr job run crm-backup/files; hamgr app backup --list", INSTALL_S)
    return ledger, at


def destroy_backups(node: Node) -> None:
    """Overwrite all objects with the node's keys, delete some, and try to delete the versions."""
    node.run(
        f"""
        export RCLONE_S3_ACCESS_KEY_ID=$(cat /etc/s3.key) RCLONE_CA_CERT=/etc/s3.pem
        export RCLONE_S3_SECRET_ACCESS_KEY=$(cat /etc/s3.secret) RCLONE_S3_PROVIDER=Other
        export RCLONE_S3_ENDPOINT=https://s3.test:{s3.PORT} RCLONE_S3_NO_CHECK_BUCKET=true
        rclone copy :s3:locked/crm/ loot
        find loot -type f -exec shred --exact -n1 {{}} +
        rclone copy --ignore-times loot :s3:locked/crm/
        rclone delete :s3:locked/crm/database/
        rclone backend cleanup-hidden --retries 1 :s3:locked/crm/ || true
        """,
        INSTALL_S,
    )


def test_rotation_revokes_the_password_and_the_cookies(app: App) -> None:
    node = app.cluster.site["n1"]
    session = app.log_in()
    password = database_password(node)
    node.run("hamgr app rotate-secrets --yes", INSTALL_S)
    app.log_in().write("rotated")
    assert_revoked(app, password)
    with pytest.raises(ERRORS):
        session.write("stolen")
    node.run("hamgr job run crm-backup/files", INSTALL_S)
    app.cluster.wait_healthy()


def test_running_site_permits_only_a_rehearsal(app: App) -> None:
    site = app.cluster.site
    ledger, at = saved_work(app, app.log_in())
    spare = site.add(2, {})
    try:
        command = prepare_recovery(app, spare, *map(site["n1"].read, ("/etc/s3.pem", PASSPHRASE)))
        assert "--rehearse" in spare.attempt(f"{command} --old-site-down", INSTALL_S).stderr
        assert not spare.read("/etc/hamgr/hamgr.toml")
        spare.run(f"{command} --rehearse --backup s3://{s3.BUCKET}/scratch", INSTALL_S)
        browser = Browser(site.switch, spare.address, spare.address, "", port=8443)
        app.cluster.cleanup.callback(browser.close)
        ledger.assert_state(app.product.log_in(browser, app.password), at)
        assert not spare.run("systemctl list-units --quiet --state=active 'hamgr-app-crm.*'")
    finally:
        site.discard(spare)
    app.cluster.wait_healthy()


def test_fresh_machine_serves_the_data_from_before_the_intruder(app: App) -> None:
    site = app.cluster.site
    node = site["n1"]
    session = app.log_in()
    ledger, at = saved_work(app, session)
    intact_at = moment()

    stolen = {path: node.read(path) for path in KEYS}
    password = database_password(node)
    ledger.delete(session, ledger.attachments[0])
    ledger.write(session)
    node.write("job", ROOT_JOB)
    node.run("cat job >>/etc/hamgr/hamgr.toml; hamgr config apply --yes", INSTALL_S)
    assert "canary" in node.run("hamgr job list")
    node.run("hamgr job run crm-backup/files accept-deletion", INSTALL_S)
    destroy_backups(node)

    authority = node.read("/etc/s3.pem")
    node = site.add(3, {})
    site.discard(site["n1"])
    command = prepare_recovery(app, node, authority, stolen[PASSPHRASE])
    times = f"--to {format_time(at)} --as-of {format_time(intact_at)}"
    output = node.run(f"{command} {times} --backup s3://locked/new --old-site-down", INSTALL_S)
    assert app.password not in output
    [app.password] = re.findall(r"first login: .* password (\S+)", output)

    ledger.assert_state(app.log_in(), at)
    assert "canary" not in node.run("hamgr job list")
    assert [path for path in KEYS if node.read(path) in ("", stolen[path])] == []
    assert_revoked(app, password)
    app.cluster.wait_healthy()
    node.run("hamgr drill restore", INSTALL_S)
