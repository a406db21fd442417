"""The dashboard in headless Chromium, during a real failover."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from selenium.webdriver import Chrome, Keys

from tests.integration.field.support import wait_until
from tests.integration.monitoring.web_lab import URL, WebLab
from tests.lab import netns
from tests.lab.spec import GROUP
from tests.support.dashboard.browser import chromium, wait_for

pytestmark = pytest.mark.nightly


@contextmanager
def dashboard(web: WebLab, node: str, path: str = "") -> Iterator[Chrome]:
    """Open a page on a node. Nothing outside the lab is reachable from there."""
    with netns.entered(web.lab.nodes[node].namespace), chromium() as browser:
        browser.get(f"{URL}/{path}")
        wait_for(browser, "#health.healthy")
        yield browser


def test_dashboard_shows_a_failover_and_then_the_loss_of_its_agent(web: WebLab) -> None:
    holder = web.holder()
    viewer = web.other(holder)
    with dashboard(web, viewer) as browser:
        wait_for(browser, f'[data-group="{GROUP}"][data-active="{holder}"]')
        web.lab.crash(holder)
        wait_for(browser, f'[data-node="{holder}"].failed')
        wait_for(browser, f'[data-group="{GROUP}"][data-active="{web.holder()}"]')
        wait_for(browser, "#last-failover")
        wait_for(browser, "#recent .incident")
        browser.get(f"{URL}/groups/{GROUP}")
        wait_for(browser, ".failover .detection")
        wait_for(browser, ".plots img")
        assert [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE"] == []

        web.lab.freeze(viewer)
        wait_for(browser, "#health.unknown")


def test_switchover_by_keyboard(web: WebLab) -> None:
    holder = web.holder()
    with dashboard(web, holder, f"groups/{GROUP}") as browser:
        wait_for(browser, '[data-action="switchover"]').send_keys(Keys.ENTER)
        wait_for(browser, "#token:focus").send_keys(web.token, Keys.ENTER)
        wait_for(browser, "#result.healthy")
        wait_until(lambda: web.holder() != holder, "the group moves")
