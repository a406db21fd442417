"""Each copy has every acknowledged file after a power cut in each bulk operation.

The tests share one site and run in order. All but the first also run alone:

    python -m tests.integration.app.harness SITE notes --no-install
    HAMGR_SITE=SITE pytest tests/integration/files/test_power_cuts.py -k restore

Each test freezes its victims when a disk shows that the operation has begun, and proves with the
frozen disks that it had not ended. The power is cut only then.
"""

import hashlib
import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from hamgr.app.node.repository import RESTORE_PREFIX
from hamgr.config.apps.application import TASK_JOB
from hamgr.drivers.replicated_directory import bulk, seeding, transfer
from hamgr.drivers.replicated_directory.volume import INCOMING, SEED, directory_of, unit_name
from hamgr.model.jobs import job_unit_name
from hamgr.model.operation import SITE_RECOVERY
from tests.integration.app.backups import moment, restore_command
from tests.integration.app.harness import (
    INSTALL_S,
    SITE_AUTHORITY,
    TIMING,
    App,
    await_operation,
    formed_cluster,
)
from tests.integration.app.products import Notes
from tests.integration.app.single_servers import PASSWORD, PEM
from tests.integration.app.users import Session
from tests.integration.files import adopted
from tests.integration.files.adopted import BRICK, BRICK_UPLOADS, REPOSITORY, UPLOADS
from tests.integration.install.nodes import Node, wait_for
from tests.soak import health

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

Command = Future[subprocess.CompletedProcess[str]]
DIRECTORY = directory_of(adopted.MOUNT)
FILLED_TREE = f"{DIRECTORY}/{INCOMING}/{bulk.STAGED_FILL}/tree/uploads"
SEEDED_TREE = f"{DIRECTORY}/{seeding.DIRECTORY}/tree/uploads"
LARGE_FILES = {f"large-{n}": random.Random(n).randbytes(2 << 20).hex().encode() for n in range(20)}
"""They make a transfer last for seconds. The application can download only text."""
FILES = adopted.OLD_FILES | LARGE_FILES
BACK_UP = "hamgr job run crm-backup/files"
STEP_S = 900
UNITS = (
    *(unit_name(adopted.MOUNT, role) for role in ("seed", "heal", "mount")),
    job_unit_name("crm-db", TASK_JOB),
)


def report(text: object) -> None:
    print(time.strftime("%T"), text)  # noqa: T201 - pytest shows this only for a failed test


@pytest.fixture(scope="module")
def formed() -> Iterator[App]:
    with formed_cluster(Notes()) as cluster:
        cluster.app.password = PASSWORD
        yield cluster.app


@pytest.fixture
def unchecked(formed: App) -> Iterator[App]:
    """Yield the application in any state, and afterwards print what a diagnosis needs."""
    site = formed.cluster.site
    site.heal()
    yield formed
    site.heal()
    report(formed.cluster.journals())
    for node in site.nodes:
        for unit in UNITS:
            report(node.journal("-n", "20", "-u", unit))
        report(node.attempt(f"ls -lA {DIRECTORY} {BRICK} 2>&1").stdout)
    report(site.nodes[0].attempt("hamgr operation list || true; hamgr status").stdout)


@pytest.fixture
def app(unchecked: App) -> App:
    """Return the healthy application with FILES, whichever test has adopted it."""
    node = unchecked.cluster.site.nodes[0]
    if not node.read(PEM):
        adopted.adopt(unchecked)
    unchecked.cluster.wait_healthy()
    for name, content in LARGE_FILES.items():
        if not node.file(f"{BRICK_UPLOADS}/{name}").exists():
            node.write("large", content.decode())
            node.run(f"install -o www-data -m 644 large {UPLOADS}/{name}")
    return unchecked


@contextmanager
def started(node: Node, script: str) -> Iterator[Command]:
    """Run a command during the block, and wait for its end. A power cut of its node ends it."""
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(node.attempt, f"{script} 2>&1", INSTALL_S)
        try:
            yield command
        finally:
            report(f"{node}: {script}\n{command.result().stdout}")


@contextmanager
def power_cut(
    victims: list[Node], has_begun: Callable[[], object], has_ended: Callable[[], object]
) -> Iterator[None]:
    """Freeze the victims as soon as an operation has begun, run the block, and cut their power."""
    deadline = time.monotonic() + STEP_S
    # The pauses of `wait_for` grow to a second, which is too long here.
    while not has_begun():
        assert not has_ended(), "the operation has ended without the awaited bulk work"
        assert time.monotonic() < deadline, "the awaited bulk work has not begun"
        time.sleep(0.01)
    try:
        for node in victims:
            node.freeze()
        report(f"cutting the power of {victims}")
        yield
    finally:
        victims[0].site.power_off(victims)


def entry_count(directory: Path) -> int:
    with suppress(FileNotFoundError):
        return len(os.listdir(directory))
    return 0


def await_eviction(observer: Node) -> None:
    wait_for(lambda: "node_offline" in health.api_problems(observer), "the eviction")


def upload_some(session: Session) -> dict[str, bytes]:
    contents = (os.urandom(2000).hex().encode() for _ in range(10))
    return {session.upload(content): content for content in contents}


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def digests_on_disk(node: Node) -> dict[str, str]:
    top = node.file(BRICK_UPLOADS)
    files = filter(Path.is_file, top.rglob("*"))
    return {str(file.relative_to(top)): digest(file.read_bytes()) for file in files}


def digests_in_mount(node: Node) -> dict[str, str]:
    listing = node.run(f"cd {UPLOADS}; find old -type f -exec sha256sum {{}} +", STEP_S)
    return {name: value for value, name in map(str.split, listing.splitlines())}


def digests_of(files: Mapping[str, bytes]) -> dict[str, str]:
    return {name: digest(content) for name, content in files.items()}


def wrong_files(found: Mapping[str, str], wanted: Mapping[str, str]) -> list[str]:
    return [
        f"{name} {'differs' if name in found else 'is missing'}"
        for name in wanted
        if found.get(name) != wanted[name]
    ]


def assert_intact(app: App, uploads: Mapping[str, bytes], further: Mapping[str, str]) -> None:
    """Require FILES and `uploads` on the disks and in the application, which must be healthy.

    The digests in `further` are compared only with the disks, because downloads are slow. `judged`
    downloads the files of its own users.
    """
    nodes = app.cluster.site.nodes
    wanted = digests_of({**FILES, **uploads})
    faults = {
        str(node): wrong_files(digests_on_disk(node), {**further, **wanted}) for node in nodes
    }
    # The application offers only the files of the top directory, so read the others in a mount.
    session = app.log_in()
    downloaded = {name: session.download(name) for name in wanted if "/" not in name}
    served = digests_in_mount(nodes[-1]) | digests_of(downloaded)
    faults["application"] = wrong_files(served, wanted)
    assert not any(faults.values()), {
        place: (len(each), each[:5]) for place, each in faults.items()
    }

    def leftovers() -> list[Path]:
        paths = (f"{DIRECTORY}/{name}" for name in (INCOMING, seeding.DIRECTORY))
        return [node.file(path) for path in paths for node in nodes if node.file(path).exists()]

    report(f"the files are intact; left over: {leftovers()}")
    wait_for(lambda: not leftovers(), "the removal of the partial copies")


def test_adoption_continues_after_a_power_cut_of_the_old_server(unchecked: App) -> None:
    site = unchecked.cluster.site
    old, _, receiver = site.nodes
    assert not old.file(BRICK_UPLOADS).exists(), "this test needs a site without the application"
    adoption = adopted.single_server(unchecked, FILES)
    uploads = upload_some(adoption.log_in())
    old.flush()  # Any single server would lose the latest uploads.
    staged = receiver.file(FILLED_TREE)
    with (
        started(old, adoption.command(f"--backup {REPOSITORY}")) as command,
        power_cut([old], lambda: entry_count(staged), command.done),
    ):
        assert staged.exists() and not entry_count(receiver.file(BRICK_UPLOADS))
    await_eviction(receiver)
    site.heal()
    with adoption.judged() as staff:
        pass
    assert_intact(unchecked, uploads, digests_of(staff.files))


@pytest.mark.parametrize("role", ["receiver", "sender"])
def test_empty_disk_is_filled_after_a_power_cut_in_its_seed(app: App, role: str) -> None:
    observer, sender, receiver = app.cluster.site.nodes
    earlier = digests_on_disk(observer)
    staged = receiver.file(SEEDED_TREE)
    victim = sender if role == "sender" else receiver
    with app.judged() as staff:
        receiver.run("systemctl stop hamgr; systemctl stop 'hamgr-files-*'", 300)
        receiver.run(f"rm -r {DIRECTORY}")
        receiver.flush()
        with (
            started(receiver, "systemctl start hamgr"),
            power_cut([victim], lambda: entry_count(staged), receiver.file(BRICK_UPLOADS).exists),
        ):
            assert staged.exists() and not receiver.file(BRICK_UPLOADS).exists()
            order = sender.file(f"{BRICK}/{SEED}")
            assert f'"sender":"{sender}"' in os.getxattr(order, transfer._ORDER).decode()
            if victim == sender:
                # A segment exceeds its size by less than one block of 1 MiB.
                segments = int(os.getxattr(order, transfer._SENT))
                sent_max = segments * (transfer._SEGMENT_BYTES + (1 << 20))
                assert sent_max < sum(map(len, FILES.values())), "the sender had finished"
        await_eviction(observer)
        app.cluster.site.heal()
        # Without its sender, the new copy is healed file by file.
        wait_for(lambda: health.api_health(observer) == "healthy", "the new copy", STEP_S)
        report("the cluster is healthy")
    assert_intact(app, {}, earlier | digests_of(staff.files))


def test_restore_continues_after_a_power_cut_between_two_files(app: App) -> None:
    site = app.cluster.site
    primary = app.holder("db")
    other = app.cluster.others(primary)[0]
    session = app.log_in()
    uploads = upload_some(session)
    earlier = digests_on_disk(other)
    other.run(BACK_UP, STEP_S)
    at = moment()
    other.run(BACK_UP, STEP_S)
    # Damage only a tenth of each directory, so that the files are replaced one by one.
    damaged = [*adopted.OLD_FILES][:200]
    other.run(f"cd {UPLOADS}; for each in {' '.join(damaged)}; do echo damage >$each; done")
    session.delete(next(iter(uploads)))
    later = upload_some(session)
    brick = primary.file(BRICK)
    former_restores = {*brick.glob(f"{RESTORE_PREFIX}*")}

    def moved_aside() -> int:
        restores = {*brick.glob(f"{RESTORE_PREFIX}*")} - former_restores
        return sum(len([*each.glob("old/uploads/old/*/*")]) for each in restores)

    with (
        started(other, restore_command(at)) as command,
        power_cut([primary], lambda: moved_aside() >= 10, command.done),
    ):
        assert moved_aside() < len(damaged), "all files had been replaced"
    await_operation(other, "app restore")
    with app.judged() as staff:
        pass
    assert_intact(app, uploads, earlier | digests_of(staff.files))
    for node in site.nodes:
        assert not later.keys() & os.listdir(node.file(BRICK_UPLOADS)), node


def test_site_recovery_ends_after_a_power_cut_of_all_new_nodes(app: App) -> None:
    site = app.cluster.site
    first = site.nodes[0]
    uploads = upload_some(app.log_in())
    earlier = digests_on_disk(first)
    moment()
    first.run("hamgr app backup; hamgr app backup --list", STEP_S)
    kept = {path: first.read(path) for path in (SITE_AUTHORITY, PEM)}
    kept["passphrase"] = first.read("/etc/hamgr/crm-backup.key")
    site.power_off()
    for node in site.nodes:
        site.discard(node)
        site.add(node.number, {})
    site.each(app.cluster.prepare)
    for path, text in kept.items():
        first.write(path, text, 0o600)
    nodes = " ".join(f"--node {node}={node.address}" for node in site.nodes)
    script = (
        f"hamgr init --from-backup {REPOSITORY} {nodes} --ssh --timing {TIMING} --old-site-down "
        "--set backup.encryption_key_file=passphrase"
    )
    staged = first.file(FILLED_TREE)
    with (
        started(first, script) as command,
        power_cut(site.nodes, lambda: entry_count(staged), command.done),
    ):
        assert staged.exists() and not entry_count(first.file(BRICK_UPLOADS))
    site.heal()
    wait_for(
        lambda: SITE_RECOVERY in first.attempt("hamgr operation list --json").stdout,
        "the cluster's start",
        STEP_S,
    )
    # The command follows the interrupted operation, and begins another if that has failed.
    report(first.run(script, INSTALL_S))
    with app.judged() as staff:
        pass
    assert_intact(app, uploads, earlier | digests_of(staff.files))
