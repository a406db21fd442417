"""The files of the small application on installed nodes, after its adoption with backups.

The tests share one cluster, and each leaves it healthy. To keep it between runs:

    python -m tests.integration.app.harness SITE notes --no-install
    HAMGR_SITE=SITE pytest tests/integration/files/test_cluster.py
"""

import json
import os
import time
from collections.abc import Iterator
from signal import Signals

import pytest

from hamgr.drivers.replicated_directory.local_copy import RUN_DIR
from hamgr.drivers.replicated_directory.volume import directory_of, unit_name
from tests.integration.app.backups import moment, restore_command
from tests.integration.app.harness import App
from tests.integration.files import adopted, single_server
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.tracing import traced

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def adopted_app() -> Iterator[App]:
    with adopted.notes() as app:
        yield app


@pytest.fixture
def app(adopted_app: App) -> Iterator[App]:
    adopted_app.cluster.site.heal()
    adopted_app.cluster.wait_healthy()
    yield adopted_app
    print(adopted_app.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test


def test_backup_reads_the_copy_of_its_node_also_after_a_move(app: App) -> None:
    first = app.cluster.site.nodes[0]
    restic = f"restic -r {adopted.REPOSITORY}/application -p /etc/hamgr/crm-backup.key --no-cache"
    for before in ("true", "hamgr switchover crm-backup --yes"):
        first.run(f"{before}; hamgr job run crm-backup/files", 300)
        copy = json.loads(app.holder("backup").read(f"{adopted.BRICK}/.glusterfs/hamgr.json"))
        snapshots = json.loads(first.run(f"{restic} snapshots --no-lock --json --tag part=files"))
        assert f"source={copy['id']}" in snapshots[-1]["tags"]


def test_rename_that_waits_for_a_lost_clients_lock_finishes(app: App) -> None:
    nodes = app.cluster.site.nodes
    first, second, _ = nodes
    volfile = RUN_DIR / f"{directory_of(adopted.MOUNT).name}.mount.vol"
    first.run(f"cd {adopted.MOUNT}; echo old >locked; echo new >next")
    second.run(f"mkdir -p /mnt/lost; systemd-run glusterfs --no-daemon -f {volfile} /mnt/lost")
    bricks = [pid for node in nodes for pid in node.processes(r"^\S*/glusterfsd ")]
    wait_for(lambda: not second.attempt("test -e /mnt/lost/locked").returncode, "the mount")
    client = second.processes(r"^\S*/glusterfs .* /mnt/lost")
    try:
        # Delay a change of the owner. Debian 13 changes a mode with fchmodat2(2), which Debian 12's
        # strace does not know.
        with traced(bricks, "-f", "-qq", "-o/dev/null", "--inject=/chown:delay_exit=3s"):
            second.run("systemd-run chown daemon /mnt/lost/locked")
            wait_for(lambda: first.run(f"find {adopted.BRICK}/locked -user daemon"), "the lock")
            second.signal(client, Signals.SIGSTOP)
        first.run(f"systemd-run mv {adopted.MOUNT}/next {adopted.MOUNT}/locked")
        time.sleep(5)
        assert first.read(f"{adopted.BRICK}/locked") == "old\n", "the rename does not wait"
    finally:
        second.signal(client, Signals.SIGKILL)
        second.attempt("umount --lazy /mnt/lost")
    wait_for(
        lambda: all(node.read(f"{adopted.BRICK}/locked") == "new\n" for node in nodes), "the rename"
    )
    first.run(f"rm {adopted.MOUNT}/locked")


def test_link_makes_a_brick_create_no_file_outside_its_directory(app: App) -> None:
    """A brick runs as root, and follows a symbolic link that has the name of a file to be created.

    An application on two nodes gets there by a race: one creates the link after the other has found
    the name missing. A client that remembers missing names always wins that race.
    """
    first, second, _ = app.cluster.site.nodes
    directory = directory_of(adopted.MOUNT)
    own = f"{directory}/followed"
    places = ("/etc", "/root", "/run", "/tmp", "/dev/shm", "/proc/1/root/etc", directory.parent)
    outside = [f"{each}/followed" for each in places]
    volfile = RUN_DIR / f"{directory.name}.mount.vol"
    second.run(f"mkdir -p /mnt/stale; glusterfs -f {volfile} --negative-timeout=600 /mnt/stale")
    try:
        wait_for(lambda: not second.attempt("ls /mnt/stale").returncode, "the mount")
        for number, target in enumerate((own, *outside)):
            second.run(f"test ! -e /mnt/stale/link-{number}")
            first.run(f"ln -s {target} {adopted.MOUNT}/link-{number}")
            # Observe only the first node, because root on this one may follow the link itself.
            second.attempt(f"touch /mnt/stale/link-{number}")
        found = first.run(f"ls -d {own} {' '.join(outside)} 2>/dev/null || true")
        assert found.split() == [own]
    finally:
        second.attempt("umount --lazy /mnt/stale")
        first.run(f"rm -f {adopted.MOUNT}/link-*")
        for node in app.cluster.site.nodes:
            node.run(f"rm -f {own} {' '.join(outside)}")


def wait_problem(app: App, code: str) -> None:
    node = app.cluster.site.nodes[0]
    wait_for(lambda: code in {each["code"] for each in status(node)["problems"]}, code)


def test_overdue_comparison_is_reported_and_then_repairs_a_copy(app: App) -> None:
    before, node, _ = app.cluster.site.nodes
    damaged, missing = (node.file(adopted.BRICK_UPLOADS) / name for name in ("old/7/7", "old/8/8"))
    expected = damaged.read_bytes(), missing.read_bytes()
    damaged.write_bytes(bytes(len(expected[0])))
    missing.unlink()
    before.file(adopted.BRICK).with_name("check.json").write_text("{}")
    wait_problem(app, "files_unverified")
    unit = unit_name(adopted.MOUNT, "check")
    wait_for(lambda: "compared" in before.journal("-u", unit), "the comparison", 900)
    wait_problem(app, "files_unverified")
    before.run(f"rm -r {adopted.BRICK}/../outvoted")
    app.cluster.wait_healthy()
    wait_for(lambda: (damaged.read_bytes(), missing.read_bytes()) == expected, "the repair")


def test_backup_has_a_damaged_copy_repaired_before_it_counts(app: App) -> None:
    node = app.holder("backup")
    names = ("old/9/9", "old/10/10")
    damaged, missing = (node.file(adopted.BRICK_UPLOADS) / name for name in names)
    node.run("hamgr job run crm-backup/files", 600)
    damaged.write_bytes(b"damage")
    missing.unlink()
    node.attempt("hamgr job run crm-backup/files", 600)
    restic = f"restic -r {adopted.REPOSITORY}/application -p /etc/hamgr/crm-backup.key --no-cache"

    def assert_saved() -> None:
        for name in names:
            dump = f"{restic} dump --no-lock --tag part=files latest /uploads/{name}"
            node.run(f"{dump} | cmp - {adopted.BRICK_UPLOADS}/{name}")

    wait_problem(app, "files_unverified")
    wait_for(lambda: missing.exists() and damaged.read_bytes() != b"damage", "the repair")
    assert [damaged.read_bytes(), missing.read_bytes()] == [adopted.OLD_FILES[n] for n in names]
    assert_saved()
    node.run(f"rm -r {adopted.BRICK}/../outvoted; hamgr job run crm-backup/files", 600)
    assert_saved()


def test_disk_is_reported_before_it_refuses_uploads(app: App) -> None:
    node = app.cluster.site.nodes[2]
    free, total, size = map(int, node.run(f"stat -fc '%f %b %S' {adopted.BRICK}").split())
    ballast = f"{adopted.BRICK}/../ballast"
    try:
        node.run(f"fallocate -l {(free - total * 17 // 100) * size} {ballast}")
        wait_problem(app, "disk_nearly_full")
        name = app.log_in().upload(b"stored")
        assert node.read(f"{adopted.BRICK_UPLOADS}/{name}") == "stored"
    finally:
        node.run(f"rm -f {ballast}")


def test_lock_of_an_evicted_node_is_released(app: App) -> None:
    """The kernel of a frozen node keeps its connections alive, so no timeout would release it."""
    primary = app.holder("db")
    victim = app.cluster.others(primary)[-1]
    lock = f"{adopted.MOUNT}/.hamgr-test-lock"
    victim.run(f"touch {lock}; systemd-run --collect --unit=lock-holder flock {lock} sleep 600")
    wait_for(lambda: primary.attempt(f"flock --nonblock {lock} true").returncode, "the lock")
    with app.judged():
        victim.freeze()
        began = time.monotonic()
        primary.run(f"flock {lock} true", 60)
        print(f"the lock was free after {time.monotonic() - began:.1f} s")  # noqa: T201
    victim.run(f"systemctl stop lock-holder; rm {lock}")


def test_each_copy_has_the_adopted_files(app: App) -> None:
    for node in app.cluster.site.nodes:
        uploads = node.file(adopted.BRICK_UPLOADS)
        for name, content in adopted.OLD_FILES.items():
            assert (uploads / name).read_bytes() == content


def is_written_in_bulk(node: Node) -> bool:
    """GlusterFS notes the path in each file that it creates or heals, and hamgr does not."""
    names = os.listxattr(node.file(adopted.BRICK_UPLOADS) / "old/19/1999")
    return not any(name.startswith("trusted.gfid2path") for name in names)


def test_adoption_and_empty_disk_fill_the_copies_in_bulk(app: App) -> None:
    nodes = app.cluster.site.nodes
    assert all(map(is_written_in_bulk, nodes))
    node = nodes[2]
    node.run("systemctl stop hamgr; systemctl stop 'hamgr-files-*'", 300)
    node.run(f"rm -r {os.path.dirname(adopted.BRICK)}; systemctl start hamgr", 300)
    wait_for(node.file(adopted.BRICK_UPLOADS).exists, "the new copy", 300)
    app.cluster.wait_healthy()
    assert is_written_in_bulk(node)
    test_each_copy_has_the_adopted_files(app)


def test_restore_writes_only_the_files_that_differ(app: App) -> None:
    nodes = app.cluster.site.nodes
    damaged, deleted, intact, *_ = adopted.OLD_FILES
    inode = nodes[0].file(f"{adopted.BRICK_UPLOADS}/{intact}").stat().st_ino
    nodes[0].run("hamgr job run crm-backup/files", 600)
    at = moment()
    nodes[0].run("hamgr job run crm-backup/files", 600)
    nodes[0].run(f"""cd {adopted.UPLOADS}; rm {deleted}; touch -r {damaged} added
        printf damage | dd of={damaged} conv=notrunc; touch -r added {damaged}""")
    print(nodes[0].run(restore_command(at), 900))  # noqa: T201
    assert nodes[0].file(f"{adopted.BRICK_UPLOADS}/{intact}").stat().st_ino == inode
    for node in nodes:
        uploads = node.file(adopted.BRICK_UPLOADS)
        for name in (damaged, deleted):
            assert (uploads / name).read_bytes() == adopted.OLD_FILES[name]
        assert not (uploads / "added").exists()
        kept = max(node.file(adopted.BRICK).glob(".hamgr-restore-*/old/uploads"))
        assert (kept / damaged).read_bytes().startswith(b"damage") and (kept / "added").exists()
    app.log_in().upload(b"after the restore")


@pytest.fixture(scope="class")
def solo(adopted_app: App) -> Iterator[App]:
    adopted_app.cluster.site.heal()
    adopted_app.cluster.wait_healthy()
    with single_server.installed(adopted_app.cluster) as second:
        yield second


@pytest.mark.usefixtures("app")
class TestSingleServer:
    """The second application exists only during these cases."""

    def test_cache_is_local_and_a_restart_empties_it_without_an_error(self, solo: App) -> None:
        node = solo.holder("app")
        assert [each for each in solo.cluster.site.nodes if each.processes("solo serve")] == [node]
        write = f"hamgr app run --name solo -- touch {single_server.CACHE}/page"
        node.run(write)
        other = solo.cluster.others(node)[0]
        assert other.attempt(f"test -e {single_server.CACHE}/page").returncode
        assert other.attempt(write).returncode
        with solo.judged() as staff:
            node.run("hamgr app restart solo --yes", 300)
        staff.assert_no_failure()
        assert not solo.holder("app").run(f"ls {single_server.CACHE}/")

    def test_server_leaves_broken_code_and_returns_without_an_error(self, solo: App) -> None:
        node = solo.holder("app")
        node.write(single_server.BROKEN_CODE, "")
        try:
            wait_for(lambda: solo.holder("jobs") != node, "the move")
            assert single_server.answering(solo) == solo.holder("jobs")
            wait_for(lambda: f"--to {node}" in node.attempt("hamgr status").stdout, "the advice")
        finally:
            node.file(single_server.BROKEN_CODE).unlink()
        back = f"hamgr switchover solo-app --to {node} --yes"
        with solo.judged() as staff:
            wait_for(lambda: not node.attempt(back).returncode, "the return")
        staff.assert_no_failure()

    def test_upgrade_fails_no_request(self, solo: App) -> None:
        upgrade = "hamgr app upgrade solo --yes --no-migration --set settings.greeting=new"
        with solo.judged() as staff:
            solo.holder("app").run(upgrade, 600)
        staff.assert_no_failure()
        assert solo.browser().request("/health") == b"new"

    def test_power_cut_loses_no_upload_and_no_login(self, solo: App) -> None:
        with solo.judged() as staff:
            solo.holder("app").power_off()
            staff.wait_served()
