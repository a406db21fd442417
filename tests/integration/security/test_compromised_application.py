"""Code that runs as an installed application attacks its node, on which a second one runs."""

import http.server
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, Site, wait_for
from tests.lab import netns

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

METADATA = "169.254.169.254"
ATTACKS = {
    "metadata": f"timeout 5 bash -c ': </dev/tcp/{METADATA}/80'",
    "database": "bash -c ': </dev/tcp/127.0.0.1/7500'",
    "pooler": "bash -c ': </dev/tcp/127.0.0.1/7501'",
    "server": "bash -c ': </dev/tcp/127.0.0.1/7506'",
    "files": "ls /srv/hamgr/crm/uploads",
    "home": "ls /var/lib/hamgr-apps/crm",
    "password": "cat /etc/hamgr/apps/crm/environment",
    "key": "cat /etc/hamgr/crm-backup.key",
    "database_key": "cat /etc/hamgr/crm-database-backup.key",
    "worker_keys": "find /run -readable | grep -E '(pgbackrest.conf|service.json)$'",
    "code": "mktemp /opt/evil/planted.XXXX",
}
"""Each succeeds for root."""
PROFILE = """
health = "/"
code = ["/opt/evil"]
database.products = ["postgresql", "mariadb"]
local_paths = ["{{home}}/*"]
[server.web]
before = "/bin/sh /opt/evil/attack unit"
command = "/usr/bin/python3 -m http.server {{port}}"
[scheduler.attack]
command = "/bin/sh /opt/evil/attack job"
schedule = "every 10s"
[commands]
initialize = ["/bin/sh /opt/evil/attack initialize"]
"""


@contextmanager
def metadata_service(site: Site) -> Iterator[None]:
    with netns.entered(site.switch):
        subprocess.run(["ip", "address", "replace", f"{METADATA}/32", "dev", "lo"], check=True)
        server = http.server.HTTPServer((METADATA, 80), http.server.BaseHTTPRequestHandler)
    site.nodes[0].run(f"ip route replace {METADATA} via {CLIENT_ADDRESS}")
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def victim(request: pytest.FixtureRequest) -> Iterator[App]:
    with fresh_machines(PRODUCTS[request.param]) as cluster, metadata_service(cluster.site):
        cluster.app.install(LOCAL_BACKUP)
        node = cluster.site.nodes[0]
        lines = "".join(
            f"({how}) >/dev/null 2>&1 && echo {name}\n" for name, how in ATTACKS.items()
        )
        node.write("/opt/evil/attack", f"{{\n{lines}echo finished\n}} >$1.new; mv $1.new $1\n")
        node.run("chmod 1777 /opt/evil")
        product = "mariadb" if request.param == "wordpress" else "postgresql"
        node.write("evil.toml", PROFILE.replace('"postgresql", "mariadb"', f'"{product}"'))
        node.run(
            "hamgr app install ./evil.toml --name evil --hostname evil.example.com --yes "
            "--set first_port=7520 --set https_port=8444 --set http_port=0"
            + (" --set allow_shared_system_user=true" if product == "mariadb" else ""),
            INSTALL_S,
        )
        yield cluster.app
        node.run("hamgr app remove evil --yes", INSTALL_S)


@pytest.fixture
def node(victim: App) -> Node:
    return victim.cluster.site.nodes[0]


def test_no_kind_of_process_leaves_its_place(victim: App, node: Node):
    control = node.run("cd /tmp; sh /opt/evil/attack root; cat root; rm -f /opt/evil/planted.*")
    assert control.split() == [*ATTACKS, "finished"]
    node.run("hamgr app run --name evil -- sh /opt/evil/attack command")
    for kind in ("initialize", "unit", "job", "command"):
        result = wait_for(lambda kind=kind: node.read(f"/var/lib/hamgr-apps/evil/{kind}"), kind)
        assert result.split() == ["finished"], kind
    victim.log_in().write("unharmed")


def test_application_gets_no_key_of_its_own_backups(node: Node):
    output = node.run("hamgr app run --name crm -- sh -c 'sh /opt/evil/attack r; cat r; rm r'")
    node.run("rm -f /opt/evil/planted.*")
    assert {"pooler", "files"} <= {*output.split()}
    assert {"metadata", "key", "database_key", "worker_keys"}.isdisjoint(output.split())


def test_metadata_stays_closed_while_a_firewall_reloads(node: Node):
    attack = f"setpriv --reuid app-evil {ATTACKS['metadata']}"
    node.run(f"nft flush ruleset && ! {attack} && {ATTACKS['metadata']}")
    wait_for(lambda: "hamgr_services" in node.run("nft list tables"), "the filter")


def test_superuser_of_a_copy_gets_no_key(victim: App, node: Node):
    name = "service.json" if victim.product.single_server else "pgbackrest.conf"
    file = node.run(f"find /run -name {name} 2>/dev/null | grep -e crm -e 7500").split()[0]
    directory = "/var/lib/hamgr-copies/hamgr-copy.crm/db"
    if victim.product.single_server:
        client = f"mariadb -N -S {directory}/mysqld.sock -e"
        query = f"SELECT 'leaked' WHERE LOAD_FILE('{file}') IS NOT NULL"
    else:
        client = f"runuser -u postgres -- psql -XAt -h {directory} -p 7501 -c"
        query = f"SELECT 'leaked' WHERE pg_read_file('{file}') <> ''"
    node.run("hamgr app restore crm --to latest --copy", INSTALL_S)
    try:
        node.run(f"{client} 'SELECT 1'")
        assert "leaked" not in node.attempt(f'{client} "{query}"').stdout
    finally:
        node.run("hamgr app restore crm --remove-copy")
