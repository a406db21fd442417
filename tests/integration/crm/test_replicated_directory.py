"""A replicated directory loses no acknowledged file, on a cluster that `init --ssh` has created."""

import hashlib
import itertools
import json
import re
import signal
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.integration.install.cluster import Cluster, install_package, status
from tests.integration.install.nodes import Node, Site, fresh_nodes, wait_for
from tests.lab import netns
from tests.soak.background import repeating

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

PACKAGES = ("glusterfs-client", "sudo")
PATH, DATA, PORT = "/srv/files", "/var/lib/hamgr-files", 24010
INIT = "hamgr init --name crm --timing 1s --ssh " + " ".join(
    f"--node n{number}=10.0.0.1{number}" for number in (1, 2, 3)
)
GROUP = f"""
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"
[[group.app.service]]
name = "files"
driver = "replicated-directory"
path = "{PATH}"
user = "crm"
start_timeout = "3m"
"""
SECOND_GROUP = GROUP.replace("group.app", "group.more").replace(PATH, "/srv/more-files")
SECOND_GROUP += f"port = {PORT + 1}\n"
SERVER = """
[[group.app.service]]
name = "server"
driver = "systemd"
unit = "server.service"
"""
SERVER_UNIT = "[Service]\nUser=crm\nExecStart=/bin/sleep 100000\n"
SERVER_PROCESS, MOUNT_PROCESS = "^/bin/sleep 100000", f"glusterfs .* {PATH}"
SUDO_USER = """
useradd --create-home admin
cp -r ~/.ssh ~admin/; chown -R admin ~admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
"""
_NUMBERS = itertools.count()


class Uploads:
    """Writes files as the application would, without fsync, and remembers the acknowledged ones."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes, self.sums, self.errors = nodes, dict[str, str](), list[str]()

    def attempt(self) -> None:
        number, nodes = next(_NUMBERS), self.nodes
        directory, size = f"{number % 3}/{number % 2}", 200_000
        script = f"mkdir -p {directory}; printf %{size}d {number} >{directory}/{number}"
        command = f"cd {PATH}; setpriv --reuid crm --regid crm --clear-groups sh -ec '{script}'"
        if (result := nodes[number % len(nodes)].attempt(command)).returncode:
            self.errors.append(result.stderr)
        else:
            content = str(number).rjust(size).encode()
            self.sums[f"{directory}/{number}"] = hashlib.sha256(content).hexdigest()

    def wait_more(self) -> None:
        wanted = len(self.sums) + 4
        wait_for(lambda: len(self.sums) >= wanted, "further uploads", 60)

    def assert_stored(self, node: Node, directory: str = f"{DATA}/srv-files/brick") -> None:
        lines = node.run(f"cd {directory}; sha256sum {' '.join(self.sums)}").splitlines()
        assert {name: digest for digest, name in map(str.split, lines)} == self.sums


@contextmanager
def uploading(nodes: Sequence[Node]) -> Iterator[Uploads]:
    """Upload before, during and after the block. No upload may fail."""
    uploads = Uploads(nodes)
    with repeating(uploads.attempt, 0.3):
        uploads.wait_more()
        yield uploads
        uploads.wait_more()
    assert uploads.errors == []


def assert_complete(cluster: Cluster, uploads: Uploads) -> None:
    """`healthy` must mean that every copy has every file."""
    cluster.wait_healthy()
    for node in cluster.site.nodes:
        uploads.assert_stored(node)
        uploads.assert_stored(node, PATH)


def wait_reported(node: Node, pattern: str) -> None:
    wait_for(lambda: re.search(pattern, str(status(node)["problems"])), f"the problem {pattern}")


def prepare(node: Node, user_id: int = 880) -> None:
    install_package(node)
    node.run(f"useradd --system --uid {user_id} crm\n{SUDO_USER}")
    node.write("/etc/systemd/system/server.service", SERVER_UNIT)
    node.flush()


def apply(node: Node, text: str) -> None:
    node.write("/etc/hamgr/hamgr.toml", text)
    node.run("hamgr config apply --yes --no-rollback --overwrite")


def create(site: Site) -> Cluster:
    first, _, last = site.nodes
    site.each(prepare, site.nodes[:2])
    refused = first.attempt(INIT)
    assert refused.returncode and last.name in refused.stderr, refused
    assert not any(node.read("/etc/hamgr/cluster.key") for node in site.nodes)
    prepare(last)
    first.run(f"runuser -u admin -- sudo {INIT}")
    first.run(INIT)
    assert not first.file("hamgr.bundle").exists()
    apply(first, first.read("/etc/hamgr/hamgr.toml") + GROUP)
    return Cluster(site)


@pytest.fixture(scope="module")
def installed() -> Iterator[Cluster]:
    with fresh_nodes(packages=PACKAGES) as site:
        yield create(site)


@pytest.fixture
def cluster(installed: Cluster) -> Iterator[Cluster]:
    installed.site.heal()
    installed.wait_healthy()
    yield installed
    print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test


@pytest.fixture
def with_server(cluster: Cluster) -> None:
    """Add a service that needs the files."""
    node = cluster.site.nodes[0]
    if "server.service" not in (text := node.run("hamgr config show --applied")):
        apply(node, text + SERVER)
        cluster.wait_healthy()


def test_strangers_and_other_users_have_no_access(cluster: Cluster) -> None:
    node = cluster.site.nodes[0]
    with netns.open_socket(cluster.site.switch, socket.AF_INET, socket.SOCK_STREAM) as client:
        client.settimeout(2)
        with pytest.raises(TimeoutError):
            client.connect((node.address, PORT))
    for directory in (PATH, f"{DATA}/srv-files/brick"):
        assert node.attempt(f"runuser -u nobody -- ls {directory}").returncode
    # Another user's client differs from root's only in its source port.
    mount = """
        sed 's/client-bind-insecure off/client-bind-insecure {}/' \
            $(find /run/hamgr -name srv-files.mount.vol) >/run/other.vol
        trap 'umount -l /mnt' EXIT
        glusterfs --volfile /run/other.vol /mnt; ls /mnt
    """
    node.run(mount.format("off"))
    assert node.attempt(mount.format("on")).returncode


@pytest.mark.affected("driver:replicated-directory")
def test_dead_brick_and_dead_mount_are_replaced(cluster: Cluster) -> None:
    node = cluster.site.nodes[1]
    with uploading(cluster.others(node)) as uploads:
        node.signal(node.processes(r"glusterfsd? .*\.(brick|mount)"), signal.SIGKILL)
        node.attempt(f"touch {PATH}/by-root")
        assert not any(node.file(PATH).iterdir())
        wait_reported(node, "app/files")
    assert_complete(cluster, uploads)


@pytest.mark.usefixtures("with_server")
def test_hung_mount_is_reported_and_restarts_no_server(cluster: Cluster) -> None:
    node = cluster.site.nodes[1]
    mount, server = node.processes(MOUNT_PROCESS), node.processes(SERVER_PROCESS)
    assert mount and server
    node.signal(mount, signal.SIGSTOP)
    try:
        wait_reported(cluster.others(node)[0], f"app/files/{node}")
    finally:
        node.signal(mount, signal.SIGCONT)
    assert node.processes(SERVER_PROCESS) == server


@pytest.mark.usefixtures("with_server")
def test_server_waits_until_a_dead_mount_is_replaced(cluster: Cluster) -> None:
    node = cluster.site.nodes[1]
    node.run("chmod -x /usr/sbin/glusterfs")
    try:
        node.signal(node.processes(MOUNT_PROCESS), signal.SIGKILL)
        wait_for(lambda: not node.processes(SERVER_PROCESS), "the server to stop")
        with uploading(cluster.others(node)) as uploads:
            wait_reported(cluster.others(node)[0], f"app/files/{node}")
        assert not node.processes(SERVER_PROCESS)
    finally:
        node.run("chmod +x /usr/sbin/glusterfs")
    wait_for(lambda: node.processes(SERVER_PROCESS), "the server to start")
    assert_complete(cluster, uploads)


def test_rolling_reboot_fails_no_upload(cluster: Cluster) -> None:
    nodes = cluster.site.nodes
    with uploading(nodes) as uploads:
        for node in nodes:
            uploads.nodes = cluster.others(node)
            uploads.wait_more()
            node.reboot()
            cluster.wait_healthy()
    assert_complete(cluster, uploads)


def test_power_cuts_lose_no_file(cluster: Cluster) -> None:
    node, *others = cluster.site.nodes
    with uploading(others) as uploads:
        node.power_off()
        wait_reported(others[0], f"app/files/{others[0]}.*{PATH}")
        assert others[0].attempt(f"hamgr standby {others[0]} --yes").returncode
    cluster.site.power_off()
    cluster.site.heal()
    assert_complete(cluster, uploads)


def test_second_directory_keeps_its_files_when_it_is_removed(cluster: Cluster) -> None:
    first, second, _ = cluster.site.nodes
    text = first.run("hamgr config show --applied")
    apply(first, text + SECOND_GROUP)
    cluster.wait_healthy()
    first.run("echo kept >/srv/more-files/file")
    apply(first, text)
    wait_for(lambda: not any(n.processes("more--files") for n in cluster.site.nodes), "the removal")
    apply(first, text + SECOND_GROUP)
    cluster.wait_healthy()
    assert second.run("cat /srv/more-files/file") == "kept\n"
    apply(first, text)


@pytest.mark.usefixtures("with_server")
def test_empty_machine_gets_all_files_and_its_hung_disk_stops_none(cluster: Cluster) -> None:
    site, (first, second, old) = cluster.site, cluster.site.nodes
    with uploading([first, second]) as uploads:
        old.power_off()
        site.discard(old)
        new = site.add(old.number, {DATA: 512})
        prepare(new)
        first.run(f"rm -f ~/.ssh/known_hosts; hamgr node replace {new} --yes --ssh")
    assert_complete(cluster, uploads)
    servers = [node.processes(SERVER_PROCESS) for node in site.nodes]
    with uploading(site.nodes) as uploads:
        new.disks[DATA].hang()
        try:
            wait_reported(first, f"copy on {new}")
            uploads.wait_more()
        finally:
            new.repair_disks()
    assert_complete(cluster, uploads)
    assert [node.processes(SERVER_PROCESS) for node in site.nodes] == servers


def test_added_node_takes_over_the_copy_of_a_removed_one(cluster: Cluster) -> None:
    site, (first, old, third) = cluster.site, cluster.site.nodes
    with uploading([first, third]) as uploads:
        new = site.add(4, {})
        prepare(new, user_id=881)
        first.run(f"hamgr node add {new} {new.address} --yes --ssh")
        wait_reported(new, "ID 881")
        assert new.attempt(f"mountpoint {PATH}").returncode
        new.run("usermod --uid 880 crm")
        cluster.wait_healthy()
        uploads.nodes = [first, third, new]
        old.run("hamgr node leave --yes")
        first.run(f"hamgr node remove {old} --yes")
        site.discard(old)
    assert_complete(cluster, uploads)


def test_copy_from_a_snapshot_gets_the_later_files(cluster: Cluster) -> None:
    node, uploads = cluster.site["n3"], Uploads(cluster.site.nodes)
    disk = DATA if DATA in node.disks else "/"

    def rounds() -> list[int]:
        stored = json.loads(node.read(f"{DATA}/srv-files/rounds.json") or "{}")
        return [number for key, number in stored.items() if len(key) == 16]  # Two IDs.

    node.disks[disk].take_snapshot()
    before = rounds()
    uploads.attempt()
    assert uploads.sums
    wait_for(lambda: sum(rounds()) >= sum(before) + 8, "further rounds", 120)
    node.restore_snapshot(disk)
    cluster.site.heal()
    assert_complete(cluster, uploads)


def test_copy_from_a_snapshot_of_the_last_seconds_gets_every_kind_of_change(
    cluster: Cluster,
) -> None:
    first, _, node = cluster.site.nodes
    disk = DATA if DATA in node.disks else "/"
    first.run(f"""
        cd {PATH}; mkdir -p kinds/moved/inner kinds/removed; cd kinds
        for name in rewritten shortened deleted renamed replaced private moved/inner/file; do
            echo "old $name" >$name
        done
    """)
    # Until its next boot, the node stores no round that could reveal the snapshot.
    node.run(f"cd {DATA}/srv-files; touch rounds.json.new; mount --bind /dev/full rounds.json.new")
    node.flush()
    node.disks[disk].take_snapshot()
    first.run(f"""
        cd {PATH}; echo top >created; cd kinds
        printf new | dd of=rewritten conv=notrunc; echo x >shortened; rm deleted; rmdir removed
        mv renamed new-name; echo new >new; mv new replaced; chmod 600 private; mv moved ../moved
        mkdir -p created/inner; echo new >created/inner/file; ln -s rewritten link
    """)
    listing = """
        find created kinds moved -printf '%p %y %m %l\\n' -type f -exec sha256sum {} + | sort
    """
    brick = f"{DATA}/srv-files/brick"
    expected = first.run(f"cd {PATH}\n{listing}")
    assert node.run(f"cd {brick}\n{listing}") == expected, "the copy must not be marked already"
    times = f"find {PATH}/kinds -type f -printf '%p %T@ %u\\n' | sort"
    modified = first.run(times)
    state = f"{brick}/.glusterfs/hamgr.json"
    copy = json.loads(node.read(state))["id"]
    node.restore_snapshot(disk)
    cluster.site.heal()
    cluster.wait_healthy()
    assert json.loads(node.read(state))["id"] == copy
    assert node.run(times) == modified
    for each in cluster.site.nodes:
        assert each.run(f"cd {brick}\n{listing}") == expected
