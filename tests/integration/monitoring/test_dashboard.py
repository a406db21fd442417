"""The dashboard in headless Chromium, during a real failover.

Screenshots are saved in build/screenshots. docs/images/dashboard.png is a copy of failover.png.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from selenium.webdriver import Chrome, Keys
from selenium.webdriver.common.by import By

from hamgr.lab import netns
from hamgr.lab.spec import GROUP
from tests.integration.field.support import wait_until
from tests.integration.monitoring.web_lab import URL, WebLab
from tests.support.chromium import headless_chromium

SCREENSHOTS = Path(__file__).parents[3] / "build/screenshots"


@contextmanager
def dashboard(web: WebLab, node: str) -> Iterator[Chrome]:
    """Open the dashboard on a node. Nothing outside the lab is reachable from there."""
    with (
        netns.entered(web.lab.nodes[node].namespace),
        headless_chromium() as browser,
    ):
        browser.get(URL)
        wait_for(browser, "#health.healthy")
        yield browser


def wait_for(browser: Chrome, selector: str) -> None:
    wait_until(lambda: browser.find_elements(By.CSS_SELECTOR, selector), selector)


def screenshot(browser: Chrome, name: str, width: int) -> None:
    """Save the whole page at this width, and assert that it needs no horizontal scrolling."""
    height = 600
    for _ in range(2):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        height = browser.execute_script("return document.documentElement.scrollHeight")
    assert browser.execute_script("return document.documentElement.scrollWidth") <= width
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    browser.save_screenshot(SCREENSHOTS / f"{name}.png")


def test_dashboard_shows_a_failover_and_then_its_own_staleness(web: WebLab) -> None:
    holder = web.holder()
    viewer = web.other(holder)
    with dashboard(web, viewer) as browser:
        wait_for(browser, f'[data-group="{GROUP}"][data-active="{holder}"]')
        web.lab.crash(holder)
        wait_for(browser, f'[data-node="{holder}"] .badge.failed')
        wait_for(browser, f'[data-group="{GROUP}"][data-active="{web.holder()}"]')
        wait_for(browser, ".failover .detection")
        wait_for(browser, ".plots img")
        screenshot(browser, "failover", 1180)
        screenshot(browser, "phone", 375)
        assert [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE"] == []

        web.lab.freeze(viewer)
        wait_for(browser, "body.stale #health.unknown")
        assert browser.find_element(By.ID, "stale").is_displayed()
        screenshot(browser, "stale", 1180)


def test_switchover_by_keyboard(web: WebLab) -> None:
    holder = web.holder()
    with dashboard(web, holder) as browser:

        def tab_to_switchover() -> bool:
            browser.switch_to.active_element.send_keys(Keys.TAB)
            return browser.switch_to.active_element.get_attribute("data-action") == "switchover"

        wait_until(tab_to_switchover, "the button has the focus")
        browser.switch_to.active_element.send_keys(Keys.ENTER)
        browser.switch_to.active_element.send_keys(web.token, Keys.ENTER)
        wait_until(lambda: web.holder() != holder, "the group moves")
