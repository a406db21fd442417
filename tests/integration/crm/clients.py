"""HTTP clients that upload files and start jobs. They use the calling thread's network."""

import base64
import http.client
import json
import re
import secrets
import urllib.request
from collections.abc import Callable
from http.cookiejar import CookieJar
from typing import Protocol

from tests.integration.crm import creme_cache
from tests.integration.postgresql import tryton

ERRORS = (OSError, http.client.HTTPException)
TIMEOUT_S = 20


class Client(Protocol):
    """A user who is logged in. All methods raise one of ERRORS."""

    def upload(self, content: bytes) -> int:
        """Store a file, and return its ID."""

    def download(self, number: int) -> bytes:
        """Return the content of a file."""

    def start_job(self) -> Callable[[], bool]:
        """Give the scheduler a task, and return a function that tells whether it has succeeded."""


class TrytonClient:
    """Attaches files to a customer."""

    def __init__(self, address: str, port: int = 80) -> None:
        self._api = tryton.Api(address, port)
        self._api.log_in()
        self._customer = f"party.party,{self._api.create('party.party', name='Uploads')}"

    def upload(self, content: bytes) -> int:
        data = {"__class__": "bytes", "base64": base64.b64encode(content).decode()}
        name = secrets.token_hex(8)
        return self._api.create("ir.attachment", name=name, resource=self._customer, data=data)

    def download(self, number: int) -> bytes:
        (row,) = self._api.call("ir.attachment", "read", [number], ["data"])
        return base64.b64decode(row["data"]["base64"])

    def start_job(self) -> Callable[[], bool]:
        task = self._api.create(
            "ir.cron", method="ir.queue|clean", interval_number=1, interval_type="days"
        )
        return lambda: bool(self._api.call("ir.cron", "read", [task], ["logs"])[0]["logs"])


class CremeClient:
    """Creates documents."""

    def __init__(self, address: str, port: int = 80) -> None:
        self._url, self._cookies = f"http://{address}:{port}", CookieJar()
        self._opener = urllib.request.build_opener(
            urllib.request.HTTPCookieProcessor(self._cookies), urllib.request.ProxyHandler({})
        )
        self._download_path = ""
        self._open("/creme_login")
        login = {"username": creme_cache.USER, "password": creme_cache.PASSWORD}
        self._post("/creme_login", **login, next="/creme_about")

    def upload(self, content: bytes) -> int:
        path = "/documents/quickforms/from_widget/document/csv/add"
        return int(json.loads(self._post(path, user="1", filedata=content))["value"])

    def download(self, number: int) -> bytes:
        if not self._download_path:
            page = self._open(f"/documents/document/{number}").decode()
            self._download_path = re.findall(r"/creme_core/download/\d+", page)[0]
        return self._open(f"{self._download_path}/{number}/filedata")

    def start_job(self) -> Callable[[], bool]:
        page = self._post("/creme_core/entity/trash/empty", confirm="1").decode()
        job = re.findall(r"cleaner/finish/(\d+)", page)[0]
        path, succeeded = f"/creme_core/job/info?id={job}", 20
        return lambda: json.loads(self._open(path))[job]["status"] == succeeded

    def _post(self, path: str, **fields: str | bytes) -> bytes:
        boundary, body = secrets.token_hex(16), b""
        for name, value in fields.items():
            file = f'; filename="{boundary}.txt"' if isinstance(value, bytes) else ""
            head = f'--{boundary}\r\nContent-Disposition: form-data; name="{name}"{file}\r\n\r\n'
            body += head.encode() + (value if isinstance(value, bytes) else value.encode())
            body += b"\r\n"
        headers = {
            "Content-Type": f"multipart/form-data; boundary={boundary}",
            "X-CSRFToken": next(c.value or "" for c in self._cookies if c.name == "csrftoken"),
        }
        return self._open(path, body + f"--{boundary}--\r\n".encode(), **headers)

    def _open(self, path: str, body: bytes | None = None, **headers: str) -> bytes:
        request = urllib.request.Request(self._url + path, body, headers)
        with self._opener.open(request, timeout=TIMEOUT_S) as response:
            return bytes(response.read())
