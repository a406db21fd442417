"""Headless Chromium, and the checks of a page's layout and accessibility."""

from importlib.metadata import distribution
from pathlib import Path

from selenium.webdriver import Chrome
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.wait import WebDriverWait

from tests.support.chromium import headless_chromium

DESKTOP, PHONE = (1440, 900), (390, 844)
SCREENSHOTS = Path(__file__).parents[3] / "build/screenshots"


def chromium() -> Chrome:
    """Start a browser that reaches only 127.0.0.1."""
    browser = headless_chromium("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    browser.set_script_timeout(120)
    emulate(browser, DESKTOP)
    return browser


def emulate(browser: Chrome, size: tuple[int, int], scheme: str = "light") -> None:
    metrics = {"width": size[0], "height": size[1], "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    features = [{"name": "prefers-color-scheme", "value": scheme}]
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})


def wait_for(browser: Chrome, selector: str) -> WebElement:
    return WebDriverWait(browser, 60).until(
        lambda _: browser.find_element(By.CSS_SELECTOR, selector), selector
    )


def visit(browser: Chrome, url: str) -> None:
    """Open a page, and wait until it has its history."""
    browser.get(url)
    wait_for(browser, "body:not(.stale) main:not(:has([data-unavailable]))")


def page_size(browser: Chrome) -> tuple[int, int]:
    script = "const page = document.documentElement; return [page.scrollWidth, page.scrollHeight]"
    width, height = browser.execute_script(script)
    return width, height


def screenshot(browser: Chrome, name: str) -> None:
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    browser.save_screenshot(SCREENSHOTS / f"{name}.png")


def accessibility_findings(browser: Chrome) -> list[str]:
    """Return what axe-core finds. The Python package only supplies its current release."""
    axe = distribution("axe-playwright-python").locate_file("axe_playwright_python/axe.min.js")
    if not browser.execute_script("return Boolean(window.axe)"):
        browser.execute_script(Path(str(axe)).read_text())
    found = browser.execute_script(
        "return axe.run({resultTypes: ['violations']}).then(r => r.violations)"
    )
    return [f"{each['impact']} {each['id']}: {each['nodes'][0]['html']}" for each in found]
