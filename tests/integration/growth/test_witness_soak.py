"""Two servers and a witness lose nothing in 20 faults, and become healthy without help."""

import itertools
import os
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import cast

import pytest

from hamgr.config.apps.application import FILES_OFFSET
from hamgr.drivers.replicated_directory.volume import directory_of
from tests.integration.app import users
from tests.integration.app.harness import (
    INSTALL_S,
    LOCAL_BACKUP,
    TIMING,
    App,
    AppCluster,
    nodes_for,
)
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import Staff
from tests.integration.files.soak import RECOVERY_S, Copies, wait_uploaded
from tests.integration.install.nodes import Node, wait_for
from tests.soak import faults, health
from tests.soak.database import Database

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2 * 3600)]

FAULTS = int(os.environ.get("HAMGR_SOAK_FAULTS", "20"))
KINDS = (
    *("power-cut", "cold-start", "frozen-node", "frozen-agent", "isolation", "partition"),
    *("one-way-partition", "full-partition", "interruption-3s"),
)
BRICK = directory_of("/srv/hamgr/crm") / "brick"
SERVER_PROGRAMS = "mariadbd mariadb-backup pgbouncer haproxy nginx apache2 restic pgbackrest"


@pytest.fixture(scope="module", params=["wordpress", "notes"])
def app(request: pytest.FixtureRequest) -> Iterator[App]:
    product = PRODUCTS[request.param]
    with nodes_for(product) as site, ExitStack() as stack:
        cluster = AppCluster(site, product, stack)
        n1, n2, n3 = site.nodes
        if not cluster.members:
            site.each(cluster.prepare)
            # All machines have one image, so remove what a witness would not have.
            n3.run(f"""systemctl disable --now mariadb postgresql nginx apache2 || true
                rm -rf $(which {SERVER_PROGRAMS}) /usr/lib/postgresql/*/bin /usr/local/bin/notes
                for user in mysql postgres www-data; do userdel --force $user || true; done""")
            n3.flush()
            nodes = f"--node n1={n1.address} --node n2={n2.address} --witness n3={n3.address}"
            n1.run(f"hamgr init --name acme {nodes} --ssh --timing {TIMING}", INSTALL_S)
        cluster.app.install(LOCAL_BACKUP)
        wait_recovered(cluster.app)
        yield cluster.app


def wait_recovered(app: App) -> None:
    servers = app.cluster.site.nodes[:2]  # A witness has no API.
    try:
        wait_for(
            lambda: all(health.api_health(node) == "healthy" for node in servers),
            "health",
            RECOVERY_S,
        )
    except TimeoutError as error:
        error.add_note(servers[0].attempt("hamgr status").stdout)
        raise


def note(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)  # noqa: T201


def miss_files(late: Node) -> faults.Undo:
    port = 7500 + FILES_OFFSET
    late.run(f"""nft 'add table inet cut
        add chain inet cut input {{ type filter hook input priority -9; }}
        add rule inet cut input tcp dport {port} reject with tcp reset'""")
    return lambda: late.run("nft delete table inet cut")


def miss_everything(late: Node) -> faults.Undo:
    late.power_off()
    return late.power_on


def fail_during_catch_up(
    staff: Staff, miss: Callable[[Node], faults.Undo], current: Node, late: Node
) -> None:
    def is_named() -> bool:
        causes = f"(waits for|only on) {current}|{current} may have newer"
        return bool(re.search(causes, late.attempt("hamgr status").stdout))

    note(f"{miss.__name__} on {late}")
    undo = miss(late)
    for _ in range(2):  # The first uploads can be older than the fault.
        wait_uploaded(staff)
    note(f"power cut of {current}, before {late} has caught up")
    current.power_off()
    undo()
    late.wait_booted()
    try:
        wait_for(is_named, f"a status that names {current}")
    finally:
        note(late.attempt("hamgr status").stdout)


def single_faults(app: App, seed: int) -> Iterator[tuple[str, Node]]:
    """Yield each kind of fault on each machine, beginning with the power cuts."""
    pairs = [*itertools.product(KINDS, app.cluster.site.nodes)]
    random.Random(seed).shuffle(pairs)
    return itertools.cycle(sorted(pairs, key=lambda pair: pair[0] != "power-cut"))


def inject(app: App, staff: Staff, name: str, node: Node) -> None:
    site, kind = app.cluster.site, faults.KINDS[name]
    note(f"{name} of {node}")
    undo = kind.inject(cast(Database, Copies(site, site.nodes, app.cluster.cleanup)), node)
    time.sleep(kind.onset_s + faults.LONG_S)
    if kind.is_tolerated:
        wait_uploaded(staff)
        note("users are served")
    undo()


def test_witness_stores_neither_records_nor_contents(app: App) -> None:
    app.log_in().upload(b"content" * 100)
    witness = app.cluster.site.nodes[2]
    sizes = witness.run(f"find {BRICK} -name .glusterfs -prune -o -type f -printf '%s\\n'")
    assert {*sizes.split()} == {"0"}
    assert not witness.run("find /var/lib -maxdepth 3 -name '*app-crm'").strip()


def test_no_fault_loses_a_record_or_an_upload(app: App) -> None:
    seed = int(os.environ.get("HAMGR_SOAK_SEED") or random.randrange(1 << 31))
    note(f"HAMGR_SOAK_SEED={seed}")
    n1, n2, _ = app.cluster.site.nodes
    double_faults = {
        0: (miss_files, n1, n2),
        3: (miss_everything, n2, n1),
        10: (miss_files, n2, n1),
        15: (miss_everything, n1, n2),
    }
    remaining = single_faults(app, seed)
    sessions = [app.log_in() for _ in range(users.COUNT)]
    earlier = []
    for number in range(FAULTS):
        with users.working(sessions) as staff:
            if number in double_faults:
                fail_during_catch_up(staff, *double_faults[number])
            else:
                inject(app, staff, *next(remaining))
            app.cluster.site.heal()
            wait_uploaded(staff)
            time.sleep(health.OUTAGE / 1e9)  # The status may take this long to show a fault.
            wait_recovered(app)
        assert not [each for each in staff.requests if "another content" in each.error]
        staff.assert_nothing_lost()
        note("healthy, and nothing is lost")
        earlier.append(staff)
    for staff in earlier:
        staff.assert_nothing_lost()
