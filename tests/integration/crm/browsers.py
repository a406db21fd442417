"""What a user does in the web interfaces of the two CRMs."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from selenium.common import WebDriverException
from selenium.webdriver import Chrome, Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

from tests.integration.crm import creme_cache
from tests.integration.install.nodes import wait_for
from tests.integration.postgresql import tryton

_PAGE_TEXT = """
const fields = [...document.querySelectorAll("input")];
return document.body.innerText + fields.map(field => field.value);
"""


class BrowserUser(ABC):
    """A user with one customer and one file. Methods raise TimeoutError.

    Only `log_in` enters a password, so the others fail if the session is lost.
    """

    upload_path: ClassVar[str]

    def __init__(self, browser: Chrome, url: str, downloads: Path) -> None:
        self.browser, self.url, self._downloads = browser, url, downloads
        self.customer_url = self.file_name = ""
        browser.set_window_size(1400, 900)
        behavior = {"behavior": "allow", "downloadPath": str(downloads)}
        browser.execute_cdp_cmd("Browser.setDownloadBehavior", behavior)

    @abstractmethod
    def log_in(self) -> None: ...

    @abstractmethod
    def create_customer(self, name: str) -> None: ...

    @abstractmethod
    def upload(self, file: Path) -> None:
        """Attach a file to the customer, and wait for the CRM's confirmation."""

    @abstractmethod
    def begin_download(self) -> None: ...

    def open_customer(self, name: str) -> None:
        """Load the customer's page from the server again."""
        self.browser.get("about:blank")
        self.browser.get(self.customer_url)
        wait_for(lambda: name in self.browser.execute_script(_PAGE_TEXT), "the customer")

    def download(self) -> bytes:
        """Download the file from the customer's page."""
        self.begin_download()
        file = self._downloads / self.file_name
        wait_for(lambda: file.exists() and len(list(file.parent.iterdir())) == 1, "the download")
        return file.read_bytes()

    def find(
        self, selector: str, action: Callable[[WebElement], object] = lambda element: None
    ) -> WebElement:
        """Wait until `action` succeeds on an element. The selector is CSS or XPath."""
        by = By.XPATH if selector.startswith("/") else By.CSS_SELECTOR

        def attempt() -> WebElement | None:
            for element in self.browser.find_elements(by, selector):
                try:
                    action(element)
                except WebDriverException:  # It is hidden, covered, or has been replaced.
                    continue
                return element
            return None

        try:
            return wait_for(attempt, selector)
        except TimeoutError as error:
            error.add_note(self.browser.find_element(By.TAG_NAME, "body").text)
            raise

    def click(self, selector: str) -> None:
        self.find(selector, WebElement.click)

    def type(self, selector: str, *keys: str) -> None:
        self.find(selector, lambda element: element.send_keys(*keys))


class TrytonUser(BrowserUser):
    upload_path = f"/{tryton.DATABASE}/rpc/"

    def log_in(self) -> None:
        self.browser.get(self.url)
        self.type("input[name=database]", tryton.DATABASE)
        self.type("input[name=login]", tryton.USER, Keys.ENTER)
        self.type("input[type=password]", tryton.PASSWORD, Keys.ENTER)
        self.find("#menu tbody tr")

    def create_customer(self, name: str) -> None:
        customers = f"{self.url}/#{tryton.DATABASE}/model/party.party"
        self.browser.get(customers)
        self.find("#tabcontent tbody tr")
        self.click("button#new_")
        self.type("#tabcontent input[name=name]", name, Keys.TAB)
        self.click("button#save:enabled")
        self.find("button#attach:enabled")
        # The address bar does not follow a new record.
        number = self.browser.execute_script(
            "return Sao.Tab.tabs.get_current().screen.current_record.id"
        )
        self.customer_url = f"{customers}/{number}"

    def upload(self, file: Path) -> None:
        self.file_name = file.name
        self.click("button#attach:enabled")
        self.type(".open .input-file input", str(file))
        self.find(f"//*[@class='modal-body']//*[contains(text(), '{file.name}')]")
        self.click(".modal-footer button[type=submit]")
        self.find("//button[@id='attach']//*[text()='1']")

    def begin_download(self) -> None:
        self.click("button#attach:enabled")
        self.click(f"//a[@role='menuitem' and text()='{self.file_name}']")


class CremeUser(BrowserUser):
    upload_path = "/documents/document/add_related"

    def log_in(self) -> None:
        self.browser.get(self.url)
        self.type("input[name=username]", creme_cache.USER)
        self.type("input[name=password]", creme_cache.PASSWORD, Keys.ENTER)
        self.find(".ui-creme-navigation")

    def create_customer(self, name: str) -> None:
        self.browser.get(f"{self.url}/persons/organisation/add")
        self.type("input[name=name]", name, Keys.ENTER)
        self.find(f"a[href*='{self.upload_path}']")
        self.customer_url = self.browser.current_url

    def upload(self, file: Path) -> None:
        self.file_name = file.name
        self.click(f".brick.widget-ready a[href*='{self.upload_path}']")
        self.type(".ui-dialog input[type=file]", str(file))
        self.click("//*[contains(@class, 'ui-dialog-buttonset')]/button[contains(., 'Save')]")
        self.find(f"//a[contains(., '{file.name}')]")

    def begin_download(self) -> None:
        self.click(f"//a[contains(., '{self.file_name}')]")
        self.click(".brick.widget-ready a[href*='/creme_core/download/']")
