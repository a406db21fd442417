"""One node grows to three and returns to one while users work, on both databases.

Each test begins with one node, so the later ones also reuse machines that have been removed.
"""

import time
import tomllib
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise

import pytest

from tests.integration.app import users
from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import Staff
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

VIP = "10.0.0.100"
GROW = f"hamgr node add n2=10.0.0.12 n3=10.0.0.13 --vip {VIP}/24 --yes"
RETURN = "hamgr node remove n2 n3 --yes"


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    with fresh_machines(PRODUCTS[request.param], 3) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    if len(configuration(installed)["node"]) > 1:
        run(installed, RETURN)
    installed.cluster.wait_healthy()
    return installed


def configuration(app: App) -> dict:
    return tomllib.loads(app.cluster.site["n1"].read("/etc/hamgr/hamgr.toml"))


def run(app: App, command: str) -> None:
    began = time.monotonic()
    output = app.cluster.site["n1"].run(command, INSTALL_S)
    print(f"{output}\n`{command}` took {time.monotonic() - began:.0f} s")  # noqa: T201


@contextmanager
def judged(app: App, unflushed: Collection[str] = ()) -> Iterator[Staff]:
    """Like `App.judged`, and print the longest time in which nobody was served.

    The uploads in `unflushed` may be lost, as after a power cut of any single server.
    """
    with users.working([app.log_in() for _ in range(users.COUNT)]) as staff:
        yield staff
        app.cluster.site.heal()
        app.cluster.wait_healthy()
    staff.files = {name: text for name, text in staff.files.items() if name not in unflushed}
    staff.assert_nothing_lost()
    served = sorted(each.ended for each in staff.requests if not each.error)
    print(f"users waited {max(b - a for a, b in pairwise(served)):.1f} s")  # noqa: T201


@contextmanager
def growing(app: App, moment: str, options: str = "") -> Iterator[None]:
    """Run the block during a growth, as soon as it is "copying", or has "committed"."""

    def is_copying() -> bool:
        return "copy_only" in configuration(app)["stored"]

    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(app.cluster.site["n1"].attempt, f"{GROW} {options}", INSTALL_S)
        wait_for(lambda: command.done() or is_copying(), "the copy", INSTALL_S)
        if moment == "committed":
            wait_for(lambda: command.done() or not is_copying(), "the commit", INSTALL_S)
        assert not command.done(), command.result()
        yield
    print(command.result().stdout)  # noqa: T201


def assert_failover(app: App, earlier: Staff) -> None:
    """Cut the first node's power, and find all that users have saved on the others."""
    at_vip = replace(app, vip=VIP)
    with at_vip.judged() as staff:
        app.cluster.site["n1"].power_off()
        for _ in range(3):
            staff.wait_served()
        staff.requests += earlier.requests
        staff.files |= earlier.files


@pytest.mark.parametrize("options", ["", "--witness"], ids=["servers", "witness"])
def test_grown_cluster_survives_its_first_node_and_returns_to_it(app: App, options: str):
    with judged(app) as staff:
        run(app, f"{GROW} {options}")
    assert_failover(app, staff)
    with judged(app) as staff:
        run(app, RETURN)
        app.cluster.site["n1"].reboot()
        staff.wait_served()


@pytest.mark.parametrize("moment", ["copying", "committed"])
@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
def test_repeated_command_repairs_a_power_cut(app: App, victim: str, moment: str):
    site = app.cluster.site
    unflushed = set[str]()
    with judged(app, unflushed) as staff:
        with growing(app, moment):
            flushed = {*staff.files}
            site["n1"].run("sync --file-system /srv/hamgr/crm")
            site[victim].power_off()
            if victim == "n1":
                unflushed |= {*staff.files} - flushed
            else:
                for _ in range(10):
                    staff.wait_served()
            site.heal()
        run(app, GROW)
    assert len(app.cluster.members) == 3


def test_growth_is_cancelled_after_the_loss_of_both_new_machines(app: App):
    site = app.cluster.site
    with judged(app) as staff, growing(app, "copying"):
        site.power_off(site.nodes[1:])
        for _ in range(10):
            staff.wait_served()
        run(app, RETURN)
    staff.assert_no_failure()
    assert [*configuration(app)["node"]] == ["n1"]
    site.each(lambda node: node.run("hamgr node leave --yes"), site.nodes[1:])
