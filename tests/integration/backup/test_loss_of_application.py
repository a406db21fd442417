"""Fresh nodes with other addresses recover an application from an S3 bucket."""

import os
import secrets
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.app.harness import INSTALL_S, TIMING, AppCluster, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import CLIENT_ADDRESS, Node
from tests.support import s3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]

INTERVAL_S = 20
REPOSITORY = f"s3://{s3.BUCKET}/acme"
ACCESS = (
    f"--set backup.s3_endpoint=s3.test:{s3.PORT} --set backup.ca_file=/etc/s3-ca.pem "
    "--set backup.s3_key_file=/etc/s3.key --set backup.s3_secret_file=/etc/s3.secret"
)
FENCE = '[fence.old]\ncommand = "/bin/true"\nnodes = ["n1"]\nstatus = false\n'


@pytest.fixture(params=["notes", "wordpress"])
def cluster(request: pytest.FixtureRequest) -> Iterator[AppCluster]:
    with formed_cluster(PRODUCTS[request.param]) as formed:
        yield formed


@pytest.fixture
def authority(cluster: AppCluster, tmp_path: Path) -> Iterator[str]:
    """Run the S3 server, and yield the certificate of its CA."""
    with s3.s3_server(tmp_path, "s3.test", CLIENT_ADDRESS, cluster.site.client_command()) as file:
        yield file.read_text()


def give_access(nodes: list[Node], authority: str) -> None:
    """Let all nodes resolve the server's name. Only the first gets the credentials."""
    for node in nodes:
        node.write("/etc/hosts", f"{node.read('/etc/hosts')}{CLIENT_ADDRESS} s3.test\n")
    nodes[0].write("/etc/s3.key", s3.KEY, 0o600)
    nodes[0].write("/etc/s3.secret", s3.SECRET, 0o600)
    nodes[0].write("/etc/s3-ca.pem", authority)


def work(cluster: AppCluster) -> list[tuple[str, str, bytes]]:
    """Return the records, files and contents that are two intervals old when the work ends."""
    session, began, done = cluster.app.log_in(), time.monotonic(), []
    while time.monotonic() < began + 2.5 * INTERVAL_S:
        session.write(record := secrets.token_hex(8))
        name = session.upload(content := os.urandom(2000).hex().encode())
        done.append((time.monotonic(), (record, name, content)))
        time.sleep(1)
    return [each for at, each in done if at < time.monotonic() - 2 * INTERVAL_S]


def test_one_command_recovers_the_application(cluster: AppCluster, authority: str) -> None:
    app, old = cluster.app, cluster.site.nodes
    give_access(old, authority)
    old[0].write("/etc/hamgr/hamgr.toml", f"{old[0].read('/etc/hamgr/hamgr.toml')}\n{FENCE}")
    old[0].run("hamgr config apply --yes")
    intervals = (f"--set backup.{key}_interval={INTERVAL_S}s" for key in ("files", "archive"))
    app.install(f"--backup {REPOSITORY} {ACCESS} {' '.join(intervals)}")
    lose_and_recover(cluster, authority)


def lose_and_recover(cluster: AppCluster, authority: str) -> None:
    """Destroy all nodes while a user works, and judge the new site."""
    site, app, old = cluster.site, cluster.app, cluster.site.nodes
    cluster.wait_healthy()
    passphrase = old[0].read("/etc/hamgr/crm-backup.key")
    old_key, browser_trusts = old[0].read("/etc/hamgr/cluster.key"), app.browser().certificate()
    required = work(cluster)
    site.power_off()

    new = [site.add(number, {}) for number in (4, 5, 6)]
    for node in old:
        site.discard(node)
    give_access(new, authority)
    site.each(cluster.prepare)  # Commands 1 to 3, with the application's own software.
    first, app.vip = new[0], "10.0.0.101"
    nodes = " ".join(f"--node {node}={node.address}" for node in new)
    command = (
        f"hamgr init --from-backup {REPOSITORY} {nodes} --ssh --vip {app.vip}/24 {ACCESS} "
        f"--timing {TIMING} --set backup.encryption_key_file=passphrase"
    )
    for text, option in (("not the right passphrase", "--old-site-down"), (passphrase, "")):
        first.write("passphrase", text, 0o600)
        assert first.attempt(f"{command} {option}").returncode == 1
        assert not first.read("/etc/hamgr/hamgr.toml")
    output = first.run(f"{command} --old-site-down", INSTALL_S)  # Command 4
    print(output)  # noqa: T201 - pytest shows this only for a failed test

    session = app.log_in()
    assert required and {record for record, _, _ in required} <= session.records()
    assert [name for _, name, content in required if session.download(name) != content] == []
    assert app.browser().certificate() == browser_trusts
    assert first.read("/etc/hamgr/cluster.key") != old_key
    assert "fence.old" in output and "[fence.old]" not in first.run("hamgr config show")

    session.write("recovered")
    first.run(f"{command} --old-site-down", INSTALL_S)
    assert "recovered" in session.records()
    cluster.wait_healthy()
    shown = new[1].run("hamgr app backup; hamgr app backups; hamgr status", 600)
    print(shown)  # noqa: T201
    shown += output + "".join(node.journal() for node in new)
    assert [secret for secret in (passphrase.strip(), s3.SECRET) if secret in shown] == []
