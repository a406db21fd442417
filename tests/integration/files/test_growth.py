"""A plain directory becomes a volume while it changes, and a copy becomes a plain directory."""

import os
import pwd
import random
import shutil
import stat
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.drivers.replicated_directory import growth_state, plain, repair
from hamgr.drivers.replicated_directory.copies import Copy
from hamgr.drivers.replicated_directory.growth_state import GrowthPhase
from hamgr.drivers.replicated_directory.tree_copy import TreeCopy
from hamgr.drivers.replicated_directory.volume import PLAIN, SWITCH
from hamgr.files import is_mount_point
from tests.integration.files.loopback import USER, LoopbackNode, running_volume, shell
from tests.integration.files.transfers import SERVE, running
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

GROW = """
from hamgr.drivers.replicated_directory import growth
bulk.FILES_MIN = 50
growth.SCAN_MAX_S = -1  # As for a large directory, only the events name the last changes.
growth.grow(volume)
"""


def described(top: Path) -> dict[Path, tuple[object, ...]]:
    found = {}
    for path in (top, *top.rglob("*")):
        status = path.lstat()
        content: object = os.readlink(path) if path.is_symlink() else None
        if stat.S_ISREG(status.st_mode):
            content = (path.read_bytes(), status.st_mtime_ns)
        found[path.relative_to(top)] = (status.st_mode, status.st_uid, status.st_gid, content)
    return found


def plain_directory(node: LoopbackNode, count: int) -> Path:
    top = node.directory / PLAIN
    shell(f"mkdir -m 750 {top}; chattr -S {top}; chown {USER}: {top}; mkfifo {top}/pipe")
    for number in range(count):
        (top / f"d{number % 10}").mkdir(exist_ok=True)
        (top / f"d{number % 10}/f\udcff{number}").write_bytes(os.urandom(2000))
    return top


def change(top: Path, chance: random.Random) -> None:
    one, other = (top.joinpath(*chance.choices("abc", k=chance.randint(1, 3))) for _ in range(2))
    actions = (
        lambda: one.mkdir(parents=True),
        lambda: one.write_bytes(chance.randbytes(chance.choice((0, 9, 9, 5000)))),
        lambda: one.rename(other),
        lambda: one.symlink_to("missing/target"),
        lambda: one.chmod(chance.choice((0o700, 0o755))),
        lambda: shutil.rmtree(one),
        one.unlink,
    )
    with suppress(OSError):
        chance.choices(actions, (3, 5, 3, 1, 1, 1, 2))[0]()


def wait_phase(node: LoopbackNode, phase: GrowthPhase) -> None:
    wait_for(lambda: growth_state.load(node.volume).phase is phase, f"the phase {phase}")


@pytest.mark.parametrize("arbiter", ["", pytest.param("n3", marks=pytest.mark.affected)])
def test_files_survive_the_growth_with_faults_and_the_way_back(arbiter: str) -> None:
    with running_volume(("brick",), arbiter=arbiter) as nodes:
        n1, n2, n3 = nodes
        top = plain_directory(n1, 40)
        chance = random.Random(arbiter)
        with (
            repeating(lambda: change(top, chance), 0.1),
            running(GROW, n1, waits=False),
            running(SERVE, *nodes),
        ):
            wait_phase(n1, GrowthPhase.READY)
        assert any(n3.contents().values()) != bool(arbiter)

        n3.kill()
        n1.volume.run_file(growth_state.PROGRESS).unlink()
        (top / "d1").rename(top / "renamed")
        with running(GROW, n1):
            wait_phase(n1, GrowthPhase.READY)
            for _ in range(100):
                change(top, chance)
            shell(f"""cd {top}; mv d2 x; mv d3 d2; mv x d3; echo new >d3/new
                rm -r d4; ln -s {n1.home} d4; truncate -s 3M sparse""")
            expected = described(top)
            n1.volume.run_file(SWITCH).write_text("1")
            wait_phase(n1, GrowthPhase.DONE)
        assert not top.exists()
        n2.start("mount")
        assert described(n2.mount) == expected

        n2.kill()
        with n2.entered() as volume:
            plain.establish(volume, Copy(id="a", owner=0, has_joined=True), pwd.getpwnam(USER))
        shell(f"mount --bind {n2.directory / PLAIN} {n2.mount}")
        assert described(n2.mount) == expected
        plain.clean_up(n2.directory)
        file = n2.mount / "d3/new"
        assert (file.stat().st_nlink, os.listxattr(file)) == (1, [])
        assert "S" not in shell(f"lsattr {file}").split()[0]
        shell(f"mount --bind {file.parent} {file.parent}")
        assert is_mount_point(file.parent) and not is_mount_point(n2.mount / "d2")


def test_plain_directory_stays_if_the_volume_fails_before_the_switch() -> None:
    with running_volume(("brick",)) as (n1, n2, n3):
        top = plain_directory(n1, 3)
        expected = described(top)
        with running(GROW, n1):
            wait_phase(n1, GrowthPhase.READY)
            n2.kill()
            n3.kill()
            n1.volume.run_file(SWITCH).write_text("1")
        assert growth_state.load(n1.volume).phase is GrowthPhase.COPYING
        assert described(top) == expected


def test_plain_directory_stays_while_it_has_another_mount() -> None:
    with running_volume(("brick",)) as (n1, _, _):
        top = plain_directory(n1, 3)
        shell(f"mount --bind {top}/d1 {n1.mount}")
        n1.volume.run_file(SWITCH).write_text("1")
        with running(GROW, n1):
            pass
        assert top.exists() and str(n1.mount) in growth_state.load(n1.volume).detail


@pytest.mark.affected
def test_mount_of_a_container_is_found(tmp_path: Path) -> None:
    script = f"cd {tmp_path}; mkdir -p a/part b; mount --bind a/part b; echo; cat"
    command = ("unshare", "--mount", "sh", "-ec", script)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout and container.stdout.readline()
        plain.require_unmounted(tmp_path / "b")
        with pytest.raises(OSError, match=f"{tmp_path}/b"):
            plain.require_unmounted(tmp_path / "a")
    plain.require_unmounted(tmp_path / "a")


@pytest.mark.affected
@pytest.mark.parametrize("kind", ["link", "ACL"])
def test_what_the_copies_would_lose_is_refused(kind: str) -> None:
    # The access list user::rw-, group::---, mask::r--, other::---.
    acl = "02000000 01000600ffffffff 04000000ffffffff 10000400ffffffff 20000000ffffffff"
    with running_volume((), count=1) as (node,):
        top = plain_directory(node, 0)
        (top / "file").touch()
        with closing(TreeCopy(top, node.mount, node.home / "records", Mock(), Mock())) as copy:
            copy.update()
            if kind == "link":
                os.link(top / "file", top / "other")
            else:
                os.setxattr(top / "file", "system.posix_acl_access", bytes.fromhex(acl))
            with pytest.raises(OSError, match=kind):
                copy.update()


@pytest.mark.affected
def test_empty_disk_of_the_only_node_needs_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_remove_units", "_install", "_lock_mount_point"):
        monkeypatch.setattr(repair, name, Mock(return_value=""))
    monkeypatch.setattr(plain, "start_cleanup", Mock())
    with running_volume((), count=1) as (node,), node.entered() as volume:
        shutil.rmtree(volume.directory)
        for _ in ("installation", "reboot"):
            assert repair.repair(volume, {}, False).may_mount
        shell(f"mount -t tmpfs new {volume.directory.parent}")
        addresses = dict.fromkeys(("n1", "n2", "n3"), node.address)
        for each in (volume, replace(volume, addresses=addresses, source="n1"), volume):
            outcome = repair.repair(each, {}, False)
            assert not outcome.may_mount and str(plain.creation_record(each)) in outcome.refusal
        plain.creation_record(volume).unlink()
        assert repair.repair(volume, {}, False).may_mount
