"""The first screen of the dashboard during real faults of the CRM example.

Screenshots are saved in build/screenshots.
"""

from collections.abc import Iterator
from functools import partial

import pytest
from selenium.webdriver import Chrome

from tests.integration.install.nodes import Node, wait_for
from tests.lab import netns
from tests.soak.crm import Crm
from tests.soak.database import running
from tests.soak.faults import KINDS, Undo
from tests.support.dashboard import browser as page

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]

URL = "http://127.0.0.1:7411/"


@pytest.fixture(scope="module")
def crm() -> Iterator[Crm]:
    with running(Crm) as crm:
        crm.nodes[2].run("systemctl start hamgr-web")
        crm.create_opportunities(1)
        yield crm


@pytest.fixture(scope="module")
def browser(crm: Crm) -> Iterator[Chrome]:
    with netns.entered(crm.nodes[2].namespace), page.chromium() as browser:
        crm.wait_healthy()
        page.visit(browser, URL)
        yield browser


def capture(browser: Chrome, name: str, selector: str, text: str = "") -> None:
    script = "return [...document.querySelectorAll(arguments[0])].map(each => each.innerText)"
    try:
        wait_for(
            lambda: any(text in each for each in browser.execute_script(script, selector)), name
        )
    finally:
        page.screenshot(browser, f"crm-{name}")
    assert page.page_size(browser) == page.DESKTOP


def test_first_screen_follows_a_failover(crm, browser):
    node = crm.nodes[0]
    node.run(f"hamgr switchover crm --to {node} --yes")
    crm.wait_healthy()
    capture(browser, "healthy", "#headline.healthy")
    node.power_off()
    try:
        crm.holder(other_than=node)
        capture(browser, "failover", '#problems [data-problem^="node_offline"]', node.name)
        crm.api()
        capture(browser, "failover", "#headline.degraded")
    finally:
        crm.site.heal()
        capture(browser, "after-failover", "#headline.healthy")


def by_commands(inject: str, undo: str, _crm: Crm, node: Node) -> Undo:
    def repair() -> None:
        node.run(undo)

    node.run(inject)
    return repair


FAULTS = {
    **{name: kind.inject for name, kind in KINDS.items()},
    "hung-journal": partial(
        by_commands,
        "systemctl kill --signal=STOP systemd-journald",
        "systemctl kill --signal=KILL systemd-journald",
    ),
    "stopped-zookeeper": partial(
        by_commands, "systemctl stop hamgr-zookeeper", "systemctl start hamgr-zookeeper"
    ),
}


@pytest.mark.parametrize(
    ("fault", "number", "key", "subject"),
    [
        ("hung-journal", 1, "journal_stalled", "n2"),
        ("stopped-zookeeper", 1, "zookeeper_server_stopped", "10.0.0.12"),
        # The code depends on whether the member still replicates.
        ("full-data-disk", 1, "/crm/db/n2", "/var/lib/postgresql"),
        ("users-network-down", 0, "vip_unreachable", "10.0.0.101"),
        ("frozen-applications", 0, "no_backend", "tryton"),
    ],
)
def test_first_screen_names_the_fault(crm, browser, fault, number, key, subject):
    undo = FAULTS[fault](crm, crm.nodes[number])
    try:
        capture(browser, fault, f'#problems [data-problem*="{key}"]', subject)
        if key == "vip_unreachable":
            capture(browser, "down", "#headline.failed")
    finally:
        undo()
        capture(browser, "recovered", "#headline.healthy")


@pytest.mark.parametrize(
    "path", ["health", "groups/crm", "groups/lb", "nodes/n1", "incidents", "report"]
)
def test_page_is_accessible(browser, path):
    page.visit(browser, URL + path)
    page.screenshot(browser, f"crm-{path.replace('/', '-')}")
    assert not page.accessibility_findings(browser)
