"""Faults that only the next start or promotion would meet are found before it."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.operations.cluster import OperatedCluster

pytestmark = pytest.mark.nightly

FILE = "/etc/hamgr/hamgr.toml"
SERVICES = """
[group.pool]
nodes = ["n1", "n2", "n3"]
mode = "clone"

[[group.pool.service]]
name = "pooler"
driver = "pgbouncer"
database_group = "crm"
secrets = { crm = "/etc/site/password" }

[group.site]
nodes = ["n1", "n2", "n3"]
prefer = { n1 = 300, n2 = 200 }
service = [
    { name = "file", driver = "systemd", unit = "site-file.service" },
    { name = "user", driver = "systemd", unit = "site-user.service" },
    { name = "program", driver = "systemd", unit = "site-program.service" },
    { name = "hook", driver = "hook", start = "/bin/sh /etc/site/hook.sh", stop = "/bin/true" },
    { name = "proxy", driver = "haproxy", listen = "0.0.0.0:8443", cert_file = "/etc/site/tls.pem", protocol = "tcp", backends = { group = "crm", port = 5432 } },
]
job = [{ name = "job", command = "/etc/site/job", user = "nobody" }]
"""  # noqa: E501 - TOML allows no line break in an inline table
INSTALL = r"""
mkdir -p /etc/site; cd /etc/site
id site || useradd --system site
cp /bin/sleep program; cp /bin/true job; echo true >hook.sh
(umask 077; echo secret >password
 openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -days 90 \
     -keyout key -out certificate; cat certificate key >tls.pem)
cd /etc/systemd/system
printf '[Service]\nExecStart=/bin/sleep infinity\n' >site-file.service
printf '[Service]\nUser=site\nExecStart=/bin/sleep infinity\n' >site-user.service
printf '[Service]\nExecStart=/etc/site/program infinity\n' >site-program.service
systemctl daemon-reload
"""
DAMAGE = """
cd /etc/site; rm program job hook.sh password tls.pem /etc/systemd/system/site-file.service
userdel site
"""


def subjects(node: Node, code: str) -> set[str]:
    return {each["subject"] for each in status(node)["problems"] if each["code"] == code}


def wait_reported(node: Node, code: str, expected: set[str]) -> None:
    try:
        wait_for(lambda: subjects(node, code) == expected, f"{code} for {sorted(expected)}")
    except TimeoutError as error:
        error.add_note(node.attempt("hamgr status").stdout)
        raise


def group(node: Node, name: str) -> dict[str, object]:
    return next(dict(each) for each in status(node)["groups"] if each["name"] == name)


def assert_active(node: Node, name: str, holder: Node) -> None:
    row = group(node, name)
    journal = "journalctl --unit=hamgr --output=short-precise --lines=40"
    assert row["active"] == [holder.name], f"{row}\n{holder.attempt(journal).stdout}"


@contextmanager
def applied(node: Node, text: str) -> Iterator[None]:
    node.write("former.toml", node.read(FILE))
    node.write("new.toml", text)
    node.run("hamgr config apply new.toml --yes --overwrite", 600)
    try:
        yield
    finally:
        node.run("hamgr config apply former.toml --yes --overwrite --allow-removal", 600)


@contextmanager
def moved_away(nodes: list[Node], path: str) -> Iterator[None]:
    for node in nodes:
        node.run(f"file=$(ls {path}); mv $file $file.away")
    try:
        yield
    finally:
        for node in nodes:
            node.run(f"file=$(ls {path}.away); mv $file ${{file%.away}}")


@contextmanager
def kept_full(node: Node, directory: str) -> Iterator[None]:
    """Shrink one of the node's file systems in memory, and take all space that becomes free."""
    size = node.run(f"test $(stat -fc %T {directory}) = tmpfs && df -k --output=size {directory}")
    fill = f"while :; do head -c 600k /dev/zero >>{directory}/fill 2>&-; sleep 0.5; done"
    wait = f"until test -e {directory}/fill; do sleep 1; done"
    unit = f"fill-{Path(directory).name}"
    node.run(
        f"systemd-run --unit={unit} sh -c '{wait}; {fill}'\n"
        f"used=$(df -k --output=used {directory} | tail -1)\n"
        f"mount -o remount,size=$((used + 512))k {directory}; touch {directory}/fill"
    )
    wait_for(lambda: node.run(f"stat -fc %a {directory}").strip() == "0", f"a full {directory}")
    try:
        yield
    finally:
        node.run(
            f"mount -o remount,size={size.split()[-1]}k {directory}\n"
            f"systemctl stop {unit}; rm {directory}/fill"
        )


def test_node_that_could_not_start_is_reported_and_chosen_last(postgresql: OperatedCluster) -> None:
    first, second, third = postgresql.nodes
    postgresql.site.each(lambda node: node.run(INSTALL))
    with applied(first, first.read(FILE) + SERVICES):
        wait_for(
            lambda: group(first, "site")["successor"] == second.name, "the preferred successor"
        )
        second.run(DAMAGE)
        try:
            names = ("file", "user", "program", "hook", "proxy", "job")
            expected = {"pool/pooler/n2", *(f"site/{name}/n2" for name in names)}
            wait_reported(first, "rehearsal_failed", expected)
            wait_for(lambda: group(first, "site")["successor"] == third.name, "another successor")
            first.run("hamgr switchover site --yes")
            assert_active(first, "site", third)
        finally:
            second.run(INSTALL)
        with kept_full(first, "/run"):  # The units and the proxy start from the reserve.
            first.run(f"hamgr switchover site --to {first} --yes")
            assert_active(first, "site", first)
        wait_reported(first, "rehearsal_failed", set())


def test_library_that_no_member_can_load_is_reported_and_blocks_no_move(
    postgresql: OperatedCluster,
) -> None:
    old = postgresql.holder()
    first, *others = postgresql.nodes
    with (
        moved_away([first], "/usr/lib/postgresql/*/lib/libpqwalreceiver.so"),
        moved_away(others, "/usr/lib/postgresql/*/lib/plpgsql.so"),
    ):
        wait_reported(old, "environment_mismatch", {f"crm/db/{node}" for node in postgresql.nodes})
        assert not subjects(old, "rehearsal_failed")
        old.run("hamgr switchover crm --yes")
        assert postgresql.holder() != old


def test_member_that_could_not_start_is_not_restarted(postgresql: OperatedCluster) -> None:
    replica = postgresql.others(postgresql.holder())[0]
    wait_for(lambda: postgresql.member(replica).get("state") == "streaming", "the replica")
    started = postgresql.sql(replica, "SELECT pg_postmaster_start_time()")
    file = replica.run("echo /etc/postgresql/*/main/conf.d").strip() + "/preload.conf"
    replica.write(file, "shared_preload_libraries = 'absent_library'\n")
    try:
        result = replica.attempt(f"hamgr group restart crm --database --node {replica} --yes")
        assert result.returncode and "absent_library" in result.stdout + result.stderr
        assert postgresql.sql(replica, "SELECT pg_postmaster_start_time()") == started
    finally:
        replica.run(f"rm {file}")


def test_permissions_that_postgresql_refuses_are_reported(postgresql: OperatedCluster) -> None:
    first, second = postgresql.others(postgresql.holder())
    data, key = "/var/lib/postgresql/*/main", "/etc/ssl/private/ssl-cert-snakeoil.key"
    first.run(f"chmod 755 {data}")
    second.run(f"chmod 600 {key}")
    try:
        wait_reported(first, "rehearsal_failed", {f"crm/db/{first}", f"crm/db/{second}"})
    finally:
        first.run(f"chmod 700 {data}")
        second.run(f"chmod 640 {key}")


def test_second_major_version_changes_nothing(postgresql: OperatedCluster) -> None:
    replica = postgresql.others(postgresql.holder())[0]
    version = int(replica.run("ls /etc/postgresql"))
    old, new = (f"/usr/lib/postgresql/{version + step}" for step in (0, 1))
    for node in postgresql.nodes:
        node.run(f"mkdir -p {new} /etc/postgresql/{version + 1}/main; ln -s {old}/bin {new}/bin")
    try:
        replica.run("systemctl restart hamgr")
        postgresql.wait_healthy()
        text = replica.read(FILE)
        with applied(replica, f"{text}version = {version + 1}\n"):  # It is for new nodes.
            replica.run("systemctl restart hamgr")
            postgresql.wait_healthy()
            assert replica.processes(f"^{old}/bin/postgres") and not replica.processes(f"^{new}/")
    finally:
        for node in postgresql.nodes:
            node.run(f"rm -r {new} /etc/postgresql/{version + 1}")


def test_failover_with_full_file_systems(postgresql: OperatedCluster) -> None:
    old, client = postgresql.holder(), postgresql.write()
    with ExitStack() as stack:
        stack.callback(client.stop)
        for path in ("/tmp", "/run"):
            postgresql.site.each(lambda node: stack.enter_context(kept_full(node, path)))  # noqa: B023
        wait_reported(old, "file_system_full", {node.name for node in postgresql.nodes})
        old.unplug()
        stack.callback(old.plug)
        new = postgresql.holder(other_than=old)
        query = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'"
        wait_for(lambda: postgresql.sql(new, query), "a synchronous replica of the new primary")
        postgresql.assert_nothing_lost(client)
