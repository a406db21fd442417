"""An application whose backups are on a real S3 server, and the judgement of restored data."""

import math
import os
import random
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from hamgr.options.times import format_time
from tests.integration.app.harness import App, AppCluster
from tests.integration.app.users import ERRORS, Session
from tests.integration.install.cluster import status
from tests.integration.install.nodes import CLIENT_ADDRESS, Site
from tests.support import s3

_FILES = {
    "s3_key_file": "/etc/s3.key",
    "s3_secret_file": "/etc/s3.secret",
    "ca_file": "/etc/s3.pem",
}
ACCESS = " ".join(
    f"--set backup.{key}={value}"
    for key, value in {"s3_endpoint": f"s3.test:{s3.PORT}", **_FILES}.items()
)
"""The options with which the first node reaches the server."""
_LARGE_BYTES = 100_000


@contextmanager
def s3_repository(cluster: AppCluster, directory: Path) -> Iterator[str]:
    """Serve a bucket from `directory` on the client. Yield the options of `hamgr app install`."""
    site = cluster.site
    with s3.s3_server(directory, "s3.test", CLIENT_ADDRESS, site.client_command()) as ca_file:
        give_access(site, ca_file.read_text())
        yield f"--backup s3://{s3.BUCKET}/{cluster.app.name} {ACCESS}"


def give_access(site: Site, authority: str) -> None:
    """Let all nodes resolve the server's name. Only the first gets the files of ACCESS."""
    for node in site.nodes:
        if "s3.test" not in (hosts := node.read("/etc/hosts")):
            node.write("/etc/hosts", f"{hosts}{CLIENT_ADDRESS} s3.test\n")
    first = site.nodes[0]
    first.write(_FILES["s3_key_file"], s3.KEY, 0o600)
    first.write(_FILES["s3_secret_file"], s3.SECRET, 0o600)
    first.write(_FILES["ca_file"], authority)


@contextmanager
def damaged(site: Site, pattern: str) -> Iterator[None]:
    """Overwrite the large objects whose names match with zeros. The small ones are metadata."""
    request = partial(s3.request, CLIENT_ADDRESS, site.client_command())
    listing = re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)<", request(s3.BUCKET).decode())
    names = (name for name, size in listing if re.match(pattern, name) and int(size) > _LARGE_BYTES)
    contents = {path: request(path) for path in (f"{s3.BUCKET}/{name}" for name in names)}
    assert contents
    try:
        for path, content in contents.items():
            request(path, bytes(len(content)))
        yield
    finally:
        for path, content in contents.items():
            request(path, content)


@dataclass
class Change:
    """The Unix times at which a request was sent and acknowledged. Infinity means never."""

    sent: float = math.inf
    acknowledged: float = math.inf

    @contextmanager
    def timed(self) -> Iterator[None]:
        self.sent = time.time()
        yield
        self.acknowledged = time.time()


@dataclass
class Attachment:
    content: bytes = field(default_factory=lambda: os.urandom(2000).hex().encode())
    name: str = ""
    upload: Change = field(default_factory=Change)
    deletion: Change = field(default_factory=Change)


@dataclass
class Ledger:
    """What users have written, uploaded and deleted, and when."""

    records: dict[str, Change] = field(default_factory=dict)
    attachments: list[Attachment] = field(default_factory=list)

    def write(self, session: Session) -> None:
        self.records[reference := secrets.token_hex(8)] = change = Change()
        with change.timed():
            session.write(reference)

    def upload(self, session: Session) -> Attachment:
        attachment = Attachment()
        with attachment.upload.timed():
            attachment.name = session.upload(attachment.content)
        self.attachments.append(attachment)
        return attachment

    def delete(self, session: Session, attachment: Attachment) -> None:
        with attachment.deletion.timed():
            session.delete(attachment.name)

    def work(self, session: Session) -> None:
        """Send one random request. The first attachment is never deleted."""
        present = [each for each in self.attachments[1:] if each.deletion.sent == math.inf]
        with suppress(*ERRORS):
            if (choice := random.randrange(8)) < 3:
                self.write(session)
            elif choice < 6 or not present:
                self.upload(session)
            else:
                self.delete(session, random.choice(present))

    def assert_state(self, session: Session, at: float, lifetime_s: float = 0) -> None:
        """Require the state of a Unix time, except attachments that existed for a shorter time."""
        found = session.records()
        before = {name for name, change in self.records.items() if change.acknowledged < at}
        after = {name for name, change in self.records.items() if change.sent > at}
        assert before and (before - found, after & found) == (set(), set())
        expected = [
            each
            for each in self.attachments
            if each.upload.acknowledged < at < each.deletion.sent
            if each.deletion.sent - each.upload.acknowledged >= lifetime_s
        ]
        assert expected
        assert [each.name for each in expected if session.download(each.name) != each.content] == []


def last_drill(app: App) -> dict[str, Any]:
    [job] = (each for each in status(app.cluster.site.nodes[0])["jobs"] if "drill" in each["name"])
    assert not job["failure"], job
    return dict(job["last_success"] or {})


def moment() -> int:
    """Return a whole second, which all databases can restore, between two requests."""
    time.sleep((at := math.ceil(time.time())) + 1 - time.time())
    return at


def lose_attachment(app: App) -> tuple[Ledger, int]:
    """Return a ledger, and a time at which a deleted attachment still existed."""
    ledger, session = Ledger(), app.log_in()
    ledger.write(session)
    attachment, _ = ledger.upload(session), ledger.upload(session)
    at = moment()
    app.cluster.site.nodes[0].run("hamgr job run crm-backup/files")
    ledger.delete(session, attachment)
    ledger.write(session)
    return ledger, at


def restore_command(at: float | None, options: str = "") -> str:
    return f"hamgr app restore --to {'latest' if at is None else format_time(at)} --yes {options}"
