"""A user of a shipped profile in Debian's Chromium."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from selenium.common import WebDriverException
from selenium.webdriver import Chrome, Keys
from selenium.webdriver.common.by import By

from tests.integration.app.harness import App
from tests.integration.install.nodes import wait_for
from tests.lab import netns
from tests.support.chromium import headless_chromium

PAGE_S = 60
PASSWORD = "input[type=password]"


@dataclass(frozen=True)
class Pages:
    """The paths and CSS selectors of one application."""

    login: str
    user: str
    user_field: str
    inside: str
    """Selects an element that only a user who is logged in sees."""
    records: str
    """Lists the first records of `Session.write`, or those that match `{}`."""
    scripts_work: str
    """A JavaScript expression."""
    asks_twice: bool = False
    """Whether one dialog asks for the database and the user, and another for the password."""


PAGES = {
    "creme": Pages(
        "/creme_login",
        "root",
        "input[name=username]",
        ".header-menu",
        "/persons/organisations",
        "window.creme",
    ),
    "odoo": Pages(
        "/web/login",
        "admin",
        "input[name=login]",
        ".o_main_navbar",
        "/odoo/action-crm.crm_lead_action_pipeline",
        "window.odoo.isReady",
    ),
    "tryton": Pages(
        "/#crm",
        "admin",
        "input[name=login]",
        "#menu tr",
        "/#crm/model/party.party",
        "window.Sao",
        asks_twice=True,
    ),
    "wordpress": Pages(
        "/wp-login.php",
        "admin",
        "#user_login",
        "#wpadminbar",
        "/wp-admin/edit.php?s={0}",
        "window.inlineEditPost",
    ),
}


class BrowserUser:
    """One tab. The methods raise TimeoutError with the text of the page."""

    def __init__(self, app: App, driver: Chrome) -> None:
        self._app = app
        self._driver = driver
        self._pages = PAGES[app.product.profile]

    def log_in(self) -> None:
        pages = self._pages
        with self._working():
            self._open(pages.login)
            if pages.asks_twice:
                self._type("input[name=database]", self._app.name, submits=False)
            self._type(pages.user_field, pages.user, submits=pages.asks_twice)
            self._type(PASSWORD, self._app.password, submits=True)
            wait_for(lambda: self._holds(f"document.querySelector({pages.inside!r})"), "the login")

    def assert_sees(self, reference: str) -> None:
        """Reload the list until it has the record and working scripts. This never logs in."""
        pages = self._pages
        # A search repeats its term on the page, so the term must not be the whole reference.
        path = pages.records.format(reference[:-1])
        shown = f"document.body.innerText.includes({reference!r}) && {pages.scripts_work}"

        def is_listed() -> bool:
            with suppress(WebDriverException, TimeoutError):
                self._open(path)
                return wait_for(lambda: self._holds(shown), reference, PAGE_S)
            return False

        with self._working():
            wait_for(is_listed, f"the record {reference}", 5 * PAGE_S)

    @contextmanager
    def _working(self) -> Iterator[None]:
        with netns.entered(self._app.cluster.site.switch):
            try:
                yield
            except TimeoutError as error:
                error.add_note(self._driver.execute_script("return document.body.innerText"))
                raise

    def _open(self, path: str) -> None:
        self._driver.get("about:blank")  # A change of only the fragment would load nothing.
        self._driver.get(f"https://{self._app.hostname}{path}")

    def _holds(self, expression: str) -> bool:
        with suppress(WebDriverException):  # The page is being replaced.
            return bool(self._driver.execute_script(f"return Boolean({expression})"))
        return False

    def _type(self, selector: str, text: str, *, submits: bool) -> None:
        def is_typed() -> bool:
            for field in self._driver.find_elements(By.CSS_SELECTOR, selector):
                # A dialog can still be opening, and a script can move the focus.
                with suppress(WebDriverException):
                    field.clear()
                    field.send_keys(text)
                    if field.get_property("value") == text:
                        field.send_keys(Keys.ENTER if submits else Keys.TAB)
                        return True
            return False

        wait_for(is_typed, selector)


@contextmanager
def logged_in(app: App) -> Iterator[BrowserUser]:
    """Yield a user who has filled in the login form. `users.Browser` verifies the certificate."""
    site = app.cluster.site
    names = f"MAP {app.hostname} {app.vip or site.nodes[0].address}, MAP * ~NOTFOUND"
    flags = (f"--host-resolver-rules={names}", "--ignore-certificate-errors")
    with netns.entered(site.switch):
        netns.run("ip", "link", "set", "lo", "up")
        driver = headless_chromium(*flags, "--window-size=1400,1000")
        driver.set_page_load_timeout(100)
    try:
        user = BrowserUser(app, driver)
        user.log_in()
        yield user
    finally:
        with netns.entered(site.switch):
            driver.quit()
