"""The rows about an administrator's work. On the plain server, restic and a dump do it."""

import json
import math
import time
from collections.abc import Iterator
from itertools import pairwise

from hamgr.options.times import format_time
from tests.bench.app.bench import Bench
from tests.bench.app.results import Figure
from tests.bench.app.systems import REPOSITORY, Server, timed
from tests.bench.app.targets import CHANGED, FULL_RESTORE, UNCHANGED
from tests.integration.app import users
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating

_RESTIC = f"RESTIC_PASSWORD=benchmark restic --quiet --repo={REPOSITORY}"
_BACK_UP_FILES = "hamgr job run crm-backup/files"
_USERS = 20


def adoption(bench: Bench) -> Iterator[Figure]:
    """`hamgr app adopt`. A kept site repeats its figure."""
    yield Figure("hamgr", "Adoption", bench.cluster().facts["adoption_s"])
    yield from _plain_restore_of_files(bench)


def backup(bench: Bench) -> Iterator[Figure]:
    """Backups of the files with none and with 100 changed, and a full backup of the database."""
    plain = bench.plain()
    cluster = bench.cluster()
    cluster.run(_BACK_UP_FILES)
    commands: dict[Server, str] = {cluster: _BACK_UP_FILES}
    if plain:
        _back_up_files(plain)
        commands[plain] = _files_command(plain)
    for system, command in commands.items():
        cluster.wait_for_jobs()
        yield Figure(system.column, UNCHANGED, system.time(command))
        cluster.wait_for_jobs()
        system.change_files()
        yield Figure(system.column, CHANGED, system.time(command))
    title = "Full backup of the database"
    yield Figure("hamgr", title, cluster.time("hamgr database backup --full"))
    if plain:
        yield Figure("plain", title, plain.time(_database_command(plain)))


def recoverable(bench: Bench) -> Iterator[Figure]:
    """The time to which no restore is possible, while 20 users work."""
    cluster = bench.cluster()
    with users.working([cluster.log_in().session for _ in range(_USERS)]):
        began = math.ceil(time.time())
        time.sleep(bench.period_s(1800 if bench.setup.size.on_disk else 360))
        ended = math.floor(time.time())
    cluster.run(_BACK_UP_FILES)
    periods = json.loads(cluster.run("hamgr app backup --list --json"))["periods"]
    seconds = range(began, ended)
    covered = {at for at in seconds for each in periods if each["start"] <= at <= each["end"]}
    yield Figure("hamgr", "Observed", len(seconds))
    yield Figure("hamgr", "Not recoverable", len(seconds) - len(covered), at_most=0)


def restore(bench: Bench) -> Iterator[Figure]:
    """The return of the database and the files to a time since which 100 files have changed."""
    cluster = bench.cluster()
    checksums = cluster.checksums()
    cluster.run(_BACK_UP_FILES)
    at = math.ceil(time.time())
    time.sleep(2)
    cluster.run(_BACK_UP_FILES)
    cluster.change_files()
    command = f"hamgr app restore --to {format_time(at)} --yes {cluster.patience}"
    yield from _watched(cluster, "Restore", command)
    assert cluster.checksums() == checksums, "the restore has not returned the changed files"
    # Otherwise repeated runs would fill the disks of a kept site.
    kept = "/var/lib/postgresql/*/*.kept-* /var/lib/mysql*/.hamgr-kept-*"
    cluster.wait_healthy()
    cluster.site.each(lambda node: node.run(f"rm -rf {kept}"))
    if plain := bench.plain():
        yield from _plain_restore(plain)
    yield from _plain_restore_of_files(bench)


def upgrade(bench: Bench) -> Iterator[Figure]:
    """An upgrade with the application's migration. The software stays the same."""
    cluster = bench.cluster()
    command = f"hamgr app upgrade --yes --install true --revert true {cluster.patience}"
    yield from _watched(cluster, "Upgrade", command)
    if plain := bench.plain():
        yield from _plain_upgrade(plain)


def replacement(bench: Bench) -> Iterator[Figure]:
    """From `hamgr node replace` for a destroyed node until the cluster is healthy."""
    cluster = bench.cluster()
    old = cluster.app.cluster.others(cluster.app.holder("db"))[-1]
    old.power_off()
    cluster.site.discard(old)
    new = cluster.site.add(old.number, cluster.volumes)
    cluster.prepare(new)
    command = f"hamgr node replace {new} --yes --ssh {cluster.patience}"
    seconds = cluster.time(f"rm -f .ssh/known_hosts; {command}")
    yield Figure("hamgr", "Replacement", seconds + timed(cluster.wait_healthy))
    yield from _plain_restore_of_files(bench)


def site_recovery(bench: Bench) -> Iterator[Figure]:
    """From `hamgr init --from-backup` on three fresh nodes until a user has logged in."""
    cluster = bench.cluster()
    site = cluster.site
    checksums = cluster.checksums()
    cluster.run("hamgr app backup")
    passphrase = site.nodes[0].read("/etc/hamgr/crm-backup.key")
    site.power_off()
    for node in site.nodes:
        site.discard(node)
        site.add(node.number, cluster.volumes)
    site.each(cluster.prepare)
    site.nodes[0].write("passphrase", passphrase, 0o600)
    seconds = cluster.time(
        f"{cluster.init_command()} --from-backup {REPOSITORY} --old-site-down "
        "--set backup.encryption_key_file=passphrase"
    )
    yield Figure("hamgr", "Site recovery", seconds + timed(cluster.log_in))
    assert cluster.checksums() == checksums, "the recovered files differ"
    yield from _plain_restore_of_files(bench)


def _watched(system: Server, title: str, command: str) -> Iterator[Figure]:
    """Time a command until a visitor is served after it, and how long none was served."""
    browser = system.browser()
    path = system.application.product.probe()
    served_at = []
    failed_at = []

    def visit() -> None:
        try:
            browser.request(path)
            served_at.append(time.monotonic())
        except users.ERRORS:
            failed_at.append(time.monotonic())

    with repeating(visit, 0.25):
        wait_for(lambda: served_at, "an answer")
        began = time.monotonic()
        system.run(command)
        ended = time.monotonic()
        wait_for(lambda: served_at[-1] > ended, "an answer")
    yield Figure(system.column, title, min(at for at in served_at if at > ended) - began)
    gaps = (b - a for a, b in pairwise(served_at) if any(a < at < b for at in failed_at))
    yield Figure(system.column, "Maintenance", sum(gaps))


def _files_command(plain: Server) -> str:
    return f"{_RESTIC} backup --tag=files {plain.files}"


def _database_command(plain: Server) -> str:
    return f"{plain.application.dump} | {_RESTIC} backup --tag=database --stdin"


def _back_up_files(plain: Server) -> None:
    plain.run(f"test -e {REPOSITORY}/config || {_RESTIC} init; {_files_command(plain)}")


def _while_stopped(plain: Server, *commands: str) -> str:
    units = plain.application.units
    return "; ".join((f"trap 'systemctl start {units}' EXIT", f"systemctl stop {units}", *commands))


def _plain_restore(plain: Server) -> Iterator[Figure]:
    checksums = plain.checksums()
    _back_up_files(plain)
    yield Figure("plain", UNCHANGED, plain.time(_files_command(plain)))
    plain.run(_database_command(plain))
    plain.change_files()
    files = f"{_RESTIC} restore latest --tag=files --target=/; sync --file-system {plain.files}"
    database = f"{_RESTIC} dump --tag=database latest stdin | {plain.application.load_dump}"
    yield from _watched(plain, "Restore", _while_stopped(plain, files, database))
    assert plain.checksums() == checksums, "restic has not returned the changed files"


def _plain_upgrade(plain: Server) -> Iterator[Figure]:
    _back_up_files(plain)
    yield Figure("plain", UNCHANGED, plain.time(_files_command(plain)))
    steps = (_files_command(plain), _database_command(plain), plain.application.migrate)
    yield from _watched(plain, "Upgrade", _while_stopped(plain, *steps))


def _plain_restore_of_files(bench: Bench) -> Iterator[Figure]:
    """Time the least that any copy of all files costs."""
    if plain := bench.plain():
        _back_up_files(plain)
        target = "/var/tmp/restored"
        try:
            seconds = plain.time(f"{_RESTIC} restore latest --tag=files --target={target}")
        finally:
            plain.run(f"rm -rf {target}")
        yield Figure("plain", FULL_RESTORE, seconds)
