"""The tests that both CRMs must pass."""

import os
import secrets
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import ClassVar, TypeVar

import pytest

from tests.integration.crm.browsers import BrowserUser
from tests.integration.crm.clients import ERRORS, Client
from tests.integration.crm.sites import CrmSite
from tests.integration.install.cluster import VIP, status
from tests.integration.install.nodes import TIMEOUT_S, wait_for
from tests.lab import netns
from tests.soak.background import repeating
from tests.soak.crm import WEB_VIP
from tests.soak.database import running
from tests.support.chromium import headless_chromium

T = TypeVar("T")
FILE_BYTES = 150_000
WAITING_USERS = 60
"""More than the threads of all servers."""
OUTAGE_S = 55
"""Longer than it takes the check of a server without a free thread to fail."""
_SILENT_DATABASE = (
    "add table outage; add chain outage entry { type filter hook input priority 0; }; "
    f"add rule outage entry ip daddr {VIP} tcp dport 5432 drop"
)


def eventually(request: Callable[[], T], what: str) -> T:
    """Repeat a request until it succeeds with a true result."""
    errors = []

    def attempt() -> T | None:
        try:
            return request()
        except ERRORS as error:
            errors.append(error)
            return None

    try:
        return wait_for(attempt, what)
    except TimeoutError as error:
        raise TimeoutError(f"{error}: {errors[-1:]}") from None


class Uploads:
    """Remembers the files that the CRM has acknowledged."""

    def __init__(self, client: Client) -> None:
        self.client, self.files = client, list[tuple[int, bytes]]()

    def attempt(self) -> None:
        content = secrets.token_bytes(FILE_BYTES)
        with suppress(*ERRORS):
            self.files.append((self.client.upload(content), content))

    def wait_more(self, count: int = 4, within_s: float = TIMEOUT_S) -> None:
        wanted = len(self.files) + count
        wait_for(lambda: len(self.files) >= wanted, "further uploads", within_s)

    def damaged(self) -> list[int]:
        """Return the files that have other content. Raises TimeoutError for a missing one."""

        def download(number: int) -> bytes:
            return eventually(lambda: [self.client.download(number)], f"file {number}")[0]

        return [number for number, content in list(self.files) if download(number) != content]


class Scenarios:
    site_type: ClassVar[type[CrmSite]]
    user_type: ClassVar[type[BrowserUser]]
    client_type: ClassVar[Callable[..., Client]]

    @pytest.fixture(scope="class")
    @classmethod
    def installed(cls) -> Iterator[CrmSite]:
        with running(cls.site_type) as crm:
            crm.wait_healthy()
            yield crm

    @pytest.fixture
    def crm(self, installed: CrmSite) -> Iterator[CrmSite]:
        """The healthy cluster. The test runs on the client's network."""
        try:
            with installed.single_scheduler(), netns.entered(installed.site.switch):
                yield installed
                installed.site.heal()
                installed.wait_healthy()
        finally:
            print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
            if target := os.environ.get("HAMGR_TEST_LOGS"):
                installed.save_journals(Path(target, installed.example_name))

    def client(self) -> Client:
        return eventually(lambda: type(self).client_type(WEB_VIP), "a login")

    @contextmanager
    def uploading(self) -> Iterator[Uploads]:
        """Upload files before, during and after the block. All acknowledged ones must survive."""
        uploads = Uploads(self.client())
        with repeating(uploads.attempt, 0.5):
            uploads.wait_more()
            yield uploads
            uploads.wait_more()
        assert uploads.damaged() == []

    def test_user_keeps_the_login_and_the_file_after_a_power_cut(
        self, crm: CrmSite, tmp_path: Path
    ) -> None:
        name, file = f"Acme {secrets.token_hex(4)}", tmp_path / "contract.zip"
        file.write_bytes(secrets.token_bytes(FILE_BYTES))
        with headless_chromium() as browser:
            user = self.user_type(browser, f"http://{WEB_VIP}", tmp_path / "downloads")
            user.log_in()
            user.create_customer(name)
            user.upload(file)
            node = crm.last_backend(user.upload_path)
            crm.gather(node)
            node.power_off()
            crm.holder(other_than=node)
            has_run = eventually(self.client().start_job, "a new job")
            user.open_customer(name)
            assert user.download() == file.read_bytes()
        eventually(has_run, "the job to run on another node")

    def test_partition_loses_no_upload(self, crm: CrmSite) -> None:
        node = crm.holder()
        crm.gather(node)
        with self.uploading() as uploads:
            crm.site.partition(node.name)
            crm.holder(other_than=node)
            wait_for(lambda: any(map(crm.runs_jobs, crm.others(node))), "another scheduler")
            uploads.wait_more()
            crm.site.heal()
        crm.wait_healthy()
        assert uploads.damaged() == []

    def test_power_cut_of_all_nodes_loses_no_upload(self, crm: CrmSite) -> None:
        with self.uploading() as uploads:
            # The cut follows an acknowledgement at once, before anything else flushes the disks.
            uploads.attempt()
            crm.site.power_off()
            crm.site.heal()

    def test_servers_recover_from_a_long_database_outage(self, crm: CrmSite) -> None:
        node = crm.nodes[0]
        with self.uploading() as uploads, ExitStack() as waiting:

            def read() -> None:
                with suppress(*ERRORS):
                    uploads.client.download(uploads.files[0][0])

            crm.site.each(lambda each: each.run(f"nft '{_SILENT_DATABASE}'"))
            try:
                node.signal(node.processes("gunicorn"), signal.SIGKILL)
                for _ in range(WAITING_USERS):
                    waiting.enter_context(repeating(read, 10))
                time.sleep(OUTAGE_S)
                assert status(node)["health"] == "failed"
            finally:
                crm.site.each(lambda each: each.run("nft delete table outage"))
