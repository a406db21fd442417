"""What the suite needs to know about each profile. To test another one, add it to PRODUCTS."""

import base64
import csv
import http.client
import json
import re
import secrets
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlencode, urlsplit

import pytest

from tests.integration.app import odoo_cache
from tests.integration.app.users import ERRORS, Browser, Session
from tests.integration.crm import creme_cache
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql import tryton, tryton_cache

BROKEN_CODE = "/etc/broken-code"


class Product(ABC):
    """An application's software, and its user."""

    profile: ClassVar[str]
    """The argument of `hamgr app install`."""
    packages: ClassVar[tuple[str, ...]] = (
        *("postgresql", "pgbouncer", "haproxy", "python3-venv", "curl", "glusterfs-client"),
        *("nginx-light", "lego", "rclone", "cron"),
        *("e2fsprogs", "redis-server", "pgbackrest", "zstd", "restic"),
    )
    """The Debian packages of the nodes' image. Each other set needs another image."""
    options: ClassVar[str] = ""
    """Further options for that command."""
    scheduler_period_s: ClassVar[float] = 60
    single_server: ClassVar[bool] = False

    def shared(self) -> list[Path]:
        """Return this machine's directories that the nodes can read, as for `Site.create`."""
        return []

    def install_software(self, node: Node) -> None:  # noqa: B027 - most need only `packages`
        """Put what `packages` and `shared` lack on a node. This must not configure anything."""

    def first_login(self, browser: Browser, password: str) -> None:  # noqa: B027
        """Do what the administrator does once before users can work."""

    def assert_closed(self, node: Node, browser: Browser) -> None:  # noqa: B027
        """Fail if a visitor can reach an installer, or have an uploaded file executed."""

    def assert_notifies(self, session: Session) -> None:  # noqa: B027
        """Fail unless the application pushes new messages to a user, if it has that feature."""

    def break_code(self, node: Node) -> None:
        """Make a node answer 500 to all but static files, at once and also after a reboot.

        This and `probe` need the code that `install_software` adds to Odoo, WordPress and notes.
        """
        node.write(BROKEN_CODE, "")

    def repair_code(self, node: Node) -> None:
        """End the effect of `break_code`, if there is one."""
        node.file(BROKEN_CODE).unlink(missing_ok=True)
        node.flush()

    @staticmethod
    def probe(seconds: float = 0, *, padding: int = 0, status: int = 200) -> str:
        """Return a path that occupies a worker for `seconds`, without CPU time or a login.

        The answer to GET or POST has `status`, a JSON object and `padding` spaces. The keys are
        `node` (its name), `client` (the address that the application sees), `received` (bytes in
        the request's body), and `began` and `ended` (seconds on the shared monotonic clock).
        """
        return f"/probe?seconds={seconds:g}&padding={padding}&status={status}"

    @abstractmethod
    def log_in(self, browser: Browser, password: str) -> Session:
        """Log in as the profile's first user. Raises `users.ERRORS`."""


class TrytonSession(tryton.Api):
    """Creates customers, and attaches files to the administrator."""

    def __init__(self, browser: Browser, password: str) -> None:
        super().__init__(browser.hostname)
        self._browser = browser
        user, token, *_ = self._request("common.db.login", tryton.USER, {"password": password})
        session = base64.b64encode(f"{tryton.USER}:{user}:{token}".encode()).decode()
        self._headers["Authorization"] = f"Session {session}"

    def _connection(self) -> AbstractContextManager[http.client.HTTPConnection]:  # type: ignore[override]
        return self._browser.connection()

    def write(self, reference: str) -> None:
        self.create("party.party", name=reference)

    def records(self) -> set[str]:
        rows = self.call("party.party", "search_read", [], 0, None, None, ["name"])
        return {row["name"] for row in rows}

    def upload(self, content: bytes) -> str:
        data = {"__class__": "bytes", "base64": base64.b64encode(content).decode()}
        name = secrets.token_hex(8)
        return str(self.create("ir.attachment", name=name, resource="res.user,1", data=data))

    def download(self, name: str) -> bytes:
        (row,) = self.call("ir.attachment", "read", [int(name)], ["data"])
        if row["data"] is None:  # Tryton only logs why it cannot read a file.
            raise OSError(f"the attachment {name} has no content")
        return base64.b64decode(row["data"]["base64"])

    def delete(self, name: str) -> None:
        self.call("ir.attachment", "delete", [int(name)])

    def start_job(self) -> Callable[[], bool]:
        task = self.create(
            "ir.cron", method="ir.queue|clean", interval_number=1, interval_type="days"
        )
        return lambda: bool(self.call("ir.cron", "read", [task], ["logs"])[0]["logs"])


class Tryton(Product):
    """The shipped profile, with the programs and the initialized database from the cache.

    The tutorial's test runs Tryton's own initialization.
    """

    profile = "tryton"

    def shared(self) -> list[Path]:
        cached, program = tryton_cache.installation(), "bin/trytond-admin"
        mounts = {
            cached.environment: tryton_cache.PREFIX,
            cached.environment / program: "/srv/cached/trytond-admin",
            cached.dump: "/srv/cached/crm.dump",
            Path(__file__).with_name("trytond-admin"): tryton_cache.PREFIX / program,
        }
        return [Path(f"{source}:{target}") for source, target in mounts.items()]

    def log_in(self, browser: Browser, password: str) -> Session:
        return TrytonSession(browser, password)


class TrytonWithFiles(Tryton):
    """Tryton with its attachments in a replicated directory, as after an adoption."""

    profile = "./tryton/profile.toml"
    _SHIPPED = ROOT / "hamgr/app/profiles/tryton"

    def install_software(self, node: Node) -> None:
        if node.name == "n1":  # The other nodes get the profile with the revision.
            for file in self._SHIPPED.iterdir():
                node.write(f"tryton/{file.name}", file.read_text().replace("optional = true\n", ""))


class CremeSession:
    """Creates organisations and documents with the forms of Creme's pages."""

    def __init__(self, browser: Browser, password: str) -> None:
        self._browser, self._download_path = browser, ""
        browser.request("/creme_login")
        self._post("/creme_login", username="root", password=password)
        page = browser.request("/").decode()
        self._type = self._find(r"quickforms/(\d+)/add[^>]*>\s*Organisation", page)

    @staticmethod
    def _find(pattern: str, text: str) -> str:
        """Creme answers with a redirect if the login is lost, and with a form after an error."""
        if not (match := re.search(pattern, text)):
            raise OSError(f"the answer lacks {pattern}: {text[:200]!r}")
        return match[1]

    def _post(self, path: str, **fields: str | bytes) -> str:
        boundary, body = secrets.token_hex(16), b""
        for name, value in fields.items():
            file = f'; filename="{boundary}.txt"' if isinstance(value, bytes) else ""
            head = f'--{boundary}\r\nContent-Disposition: form-data; name="{name}"{file}\r\n\r\n'
            body += head.encode() + (value if isinstance(value, bytes) else value.encode())
            body += b"\r\n"
        headers = {
            "Content-Type": f"multipart/form-data; boundary={boundary}",
            "Origin": self._browser.origin,
            "X-CSRFToken": self._browser.cookies.get("csrftoken", ""),
        }
        return self._browser.request(path, body + f"--{boundary}--\r\n".encode(), headers).decode()

    def _create(self, path: str, **fields: str | bytes) -> str:
        return self._find(r'"value": ?(\d+)', self._post(path, user="1", **fields))

    def write(self, reference: str) -> None:
        self._create(f"/creme_core/quickforms/{self._type}/add", name=reference)

    def records(self) -> set[str]:
        query = f"ct_id={self._type}&type=csv&hfilter=persons-hf_organisation"
        table = self._browser.request(f"/creme_core/mass_export?{query}").decode()
        self._find("(Name)", table)
        return {row[0] for row in csv.reader(table.splitlines()[1:])}

    def upload(self, content: bytes) -> str:
        return self._create("/documents/quickforms/from_widget/document/csv/add", filedata=content)

    def download(self, name: str) -> bytes:
        if not self._download_path:
            page = self._browser.request(f"/documents/document/{name}").decode()
            self._download_path = self._find(r"(/creme_core/download/\d+)", page)
        return self._browser.request(f"{self._download_path}/{name}/filedata")

    def delete(self, name: str) -> None:
        for _ in ("into the trash", "for good"):
            self._post(f"/creme_core/entity/delete/{name}")

    def start_job(self) -> Callable[[], bool]:
        page = self._post("/creme_core/entity/trash/empty", confirm="1")
        job, succeeded = self._find(r"cleaner/finish/(\d+)", page), 20
        path = f"/creme_core/job/info?id={job}"
        return lambda: json.loads(self._browser.request(path))[job]["status"] == succeeded


class Creme(Product):
    """The shipped profile, with the programs from the cache."""

    profile = "creme"

    def shared(self) -> list[Path]:
        programs = creme_cache.installation().environment
        return [Path(f"{programs}:{creme_cache.PREFIX}")]

    def first_login(self, browser: Browser, password: str) -> None:
        # On any server, two simultaneous first uploads create two folders, and all others fail.
        self.log_in(browser, password).upload(b"first")

    def assert_closed(self, node: Node, browser: Browser) -> None:
        with pytest.raises(OSError, match="lacks"):
            self.log_in(browser, creme_cache.PASSWORD)

    def log_in(self, browser: Browser, password: str) -> Session:
        return CremeSession(browser, password)


class OdooSession:
    """Creates leads and attachments with the calls of Odoo's web client."""

    def __init__(self, browser: Browser, password: str) -> None:
        self._browser = browser
        self._request("/web/session/authenticate", db="crm", login="admin", password=password)

    def _request(self, path: str, **parameters: Any) -> Any:
        body = json.dumps({"params": parameters}).encode()
        answer = json.loads(self._browser.request(path, body, {"Content-Type": "application/json"}))
        if "error" in answer:  # Its HTTP status is 200.
            raise OSError(f"{path}: {answer['error']['data']['message']}")
        return answer.get("result")

    def call(self, model: str, method: str, *arguments: Any, **keywords: Any) -> Any:
        """Call a method of a model, and return its result."""
        path = f"/web/dataset/call_kw/{model}/{method}"
        return self._request(path, model=model, method=method, args=arguments, kwargs=keywords)

    def write(self, reference: str) -> None:
        self.call("crm.lead", "create", {"name": reference})

    def records(self) -> set[str]:
        return {row["name"] for row in self.call("crm.lead", "search_read", [], ["name"])}

    def upload(self, content: bytes) -> str:
        values = {"name": secrets.token_hex(8), "datas": base64.b64encode(content).decode()}
        return str(self.call("ir.attachment", "create", values))

    def download(self, name: str) -> bytes:
        return self._browser.request(f"/web/content/{name}")

    def delete(self, name: str) -> None:
        self.call("ir.attachment", "unlink", [int(name)])

    def start_job(self) -> Callable[[], bool]:
        (model,) = self.call("ir.model", "search", [("model", "=", "crm.lead")])
        task = self.call("ir.cron", "create", {"name": "Test", "model_id": model, "code": "pass"})
        return lambda: bool(self.call("ir.cron", "read", [task], ["lastcall"])[0]["lastcall"])

    @contextmanager
    def websocket(self) -> Iterator[socket.socket]:
        """Open a WebSocket (RFC 6455)."""
        browser = self._browser
        handshake = (
            f"GET /websocket HTTP/1.1\r\nHost: {browser.hostname}\r\n"
            f"Origin: https://{browser.hostname}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            f"Cookie: session_id={browser.cookies['session_id']}\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Key: {base64.b64encode(secrets.token_bytes(16)).decode()}\r\n\r\n"
        )
        with browser.connect() as stream:
            stream.settimeout(20)
            stream.sendall(handshake.encode())
            self._expect(stream, " 101 ")
            yield stream

    def receive_messages(self, stream: socket.socket) -> None:
        """Post two messages that must arrive on a WebSocket."""
        channel, *_ = self.call("discuss.channel", "search", [])
        data = {"channels": [f"discuss.channel_{channel}"], "last": 0}
        event = json.dumps({"event_name": "subscribe", "data": data}).encode()
        stream.sendall(bytes((0x81, 0x80 | len(event), 0, 0, 0, 0)) + event)
        for _ in range(2):  # The subscription itself can find the first, without LISTEN.
            text = secrets.token_hex(8)
            self.call("discuss.channel", "message_post", [channel], body=text)
            self._expect(stream, text)

    @staticmethod
    def _expect(stream: socket.socket, text: str) -> None:
        received = b""
        while text.encode() not in received:
            if not (part := stream.recv(65536)):
                raise OSError(f"the WebSocket was closed after {received[:200]!r}")
            received += part


class Odoo(Product):
    """The shipped profile, with the package of Debian unstable."""

    profile = "odoo"
    packages = (
        *("postgresql", "pgbouncer", "haproxy", "glusterfs-client", "curl"),
        *("pgbackrest", "zstd", "restic", "nginx-light", "lego", "rclone", "cron"),
        *odoo_cache.DEPENDENCIES,
    )
    options = "--set settings.workers=2"
    scheduler_period_s = 70

    def shared(self) -> list[Path]:
        return [Path(f"{odoo_cache.root()}{path}:{path}") for path in odoo_cache.PATHS]

    def install_software(self, node: Node) -> None:
        # `odoo.addons` is a namespace package, so a new database gets this without any setting.
        libraries = node.run("python3 -c 'import site; print(site.getsitepackages()[0])'").strip()
        for file in Path(__file__).with_name("odoo_probe").glob("*.py"):
            node.write(f"{libraries}/odoo/addons/probe/{file.name}", file.read_text())
        # Only a single server needs the image's NGINX, whose default site holds the proxy's port.
        node.run("systemctl disable --now nginx.service")

    def assert_closed(self, node: Node, browser: Browser) -> None:
        for path in ("/web/database/manager", "/web/%64atabase/selector"):
            with pytest.raises(OSError, match="HTTP status 403"):
                browser.request(path)
        for method, arguments in (("list", []), ("dump", ["admin", "crm", "zip"])):
            call = json.dumps({"params": {"service": "db", "method": method, "args": arguments}})
            headers = {"Content-Type": "application/json"}
            assert b"AccessDenied" in browser.request("/jsonrpc", call.encode(), headers)

    def assert_notifies(self, session: Session) -> None:
        def arrives() -> bool:
            assert isinstance(session, OdooSession)
            with suppress(*ERRORS), session.websocket() as stream:
                session.receive_messages(stream)
                return True
            return False

        wait_for(arrives, "a message on the WebSocket")

    def log_in(self, browser: Browser, password: str) -> Session:
        return OdooSession(browser, password)


class NotesSession:
    """A user of notes/notes.py."""

    def __init__(self, browser: Browser, password: str) -> None:
        self._request = browser.request
        self._request("/login", password.encode())

    def write(self, reference: str) -> None:
        self._request("/notes", reference.encode())

    def records(self) -> set[str]:
        return set(json.loads(self._request("/notes")))

    def upload(self, content: bytes) -> str:
        return self._request("/files", content).decode()

    def download(self, name: str) -> bytes:
        return self._request(f"/files/{name}")

    def delete(self, name: str) -> None:
        self._request(f"/delete/{name}")

    def start_job(self) -> Callable[[], bool]:
        before = self._request("/ticks")
        return lambda: self._request("/ticks") != before


class Notes(Product):
    """An operator's own profile, for a small application with a directory and a scheduled job."""

    profile = "./notes.toml"
    scheduler_period_s = 10
    _FILES = Path(__file__).with_name("notes")

    def install_software(self, node: Node) -> None:
        node.write("/usr/local/bin/notes", (self._FILES / "notes.py").read_text(), 0o755)
        if node.name == "n1":  # The other nodes get the profile with the revision.
            node.write("notes.toml", (self._FILES / "notes.toml").read_text())

    def log_in(self, browser: Browser, password: str) -> Session:
        return NotesSession(browser, password)


class WordpressSession:
    """Creates posts and media through the API that WordPress's own editor uses."""

    _AJAX, _PAGE = "/wp-admin/admin-ajax.php?action=", 100
    _first_upload: AbstractContextManager[object] = threading.Lock()
    """On any server, `wp_mkdir_p` fails one of two uploads that create the month's directory."""

    def __init__(self, browser: Browser, password: str) -> None:
        self._request = browser.request
        form = urlencode({"log": "admin", "pwd": password}).encode()
        self._request("/wp-login.php", form, {"Content-Type": "application/x-www-form-urlencoded"})
        self._nonce = self._request(f"{self._AJAX}rest-nonce").decode()

    def _call(self, path: str, body: bytes | None = None, **headers: str) -> Any:
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        answer = self._request(
            f"/?rest_route=/wp/v2/{path}", body, {"X-WP-Nonce": self._nonce, **headers}
        )
        try:
            return json.loads(answer)
        except ValueError:  # WordPress answers some failures of its database with a redirect.
            raise OSError(f"{path}: {answer[:200]!r}") from None

    def write(self, reference: str) -> None:
        post = json.dumps({"title": reference}).encode()
        self._call("posts&_fields=id", post, Content_Type="application/json")

    def records(self) -> set[str]:
        query = f"posts&status=draft&context=edit&_fields=title&orderby=id&per_page={self._PAGE}"
        titles: list[str] = []
        while posts := self._call(f"{query}&offset={len(titles)}"):
            titles += (post["title"]["raw"] for post in posts)
        return set(titles)

    def upload(self, content: bytes) -> str:
        name = f"attachment; filename={secrets.token_hex(8)}.txt"
        headers = {"Content_Type": "text/plain", "Content_Disposition": name}
        with self._first_upload:
            media = self._call("media&_fields=source_url", content, **headers)
        self._first_upload = nullcontext()
        return str(urlsplit(media["source_url"]).path)

    def download(self, name: str) -> bytes:
        return self._request(name)

    def delete(self, name: str) -> None:
        (media,) = self._call(f"media&_fields=id&slug={Path(name).stem}")
        self._call(f"media/{media['id']}&force=true&_method=DELETE", b"")

    def start_job(self) -> Callable[[], bool]:
        name = secrets.token_hex(8)
        self._request(f"{self._AJAX}start_task&name={name}")
        return lambda: self._request(f"{self._AJAX}task_runner&name={name}") == b'"cli"'


class Wordpress(Product):
    """The shipped profile, with a plugin that needs PHP's sessions and the scheduler."""

    profile = "wordpress"
    single_server = True
    packages = (
        *("wordpress", "mariadb-server", "mariadb-backup", "haproxy", "glusterfs-client", "curl"),
        *("nginx-light", "lego", "rclone", "cron"),
        *("restic", "apache2"),  # NGINX alone would satisfy the dependency on a web server.
        *("podman", "crun", "busybox-static"),  # test_container.py shares the image.
        "galera-arbitrator-4",
    )
    CONTENT = "/var/lib/wordpress/wp-content"

    def install_software(self, node: Node) -> None:
        plugin = Path(__file__).with_name("wordpress") / "plugin.php"
        node.write(f"{self.CONTENT}/mu-plugins/test.php", plugin.read_text())
        probe = plugin.with_name("probe.php")
        node.write(f"{self.CONTENT}/mu-plugins/probe.php", probe.read_text())

    def assert_closed(self, node: Node, browser: Browser) -> None:
        denied = ["/wp-admin/install.php", "//wp-admin/%69nstall.php/x", "/wp-cron.php"]
        # The attacker could choose the names, and also upload rules for Apache.
        rules = "SetHandler application/x-httpd-php\nphp_flag engine on\n"
        rules += "<Files *>\nRequire all granted\n</Files>\n"
        code = "<?php echo 6 * 7;"
        files = {"a.php": code, "b.phar": code, "private/.htaccess": "Deny from all\n"}
        files |= {"settings.php.before-hamgr": code}
        files |= {"private/c": "", "open/.htaccess": rules, "open/d.php": code, "open/e": code}
        for name, text in files.items():
            path = f"{self.CONTENT}/uploads/{name}"
            script = f"mkdir -p $(dirname {path}); cat >{path}"
            node.run(f"printf %s '{text}' | sh /etc/hamgr/apps/crm/run sh -c '{script}'")
        uploads = "/wp-content/uploads"
        for name in ("a.php", "b.phar", "private/c", "settings.php.before-hamgr"):
            denied.append(f"{uploads}/{name}")
        for path in denied:
            with pytest.raises(OSError, match="HTTP status 403"):
                browser.request(path)
        for name in ("d.php", "e"):
            assert browser.request(f"{uploads}/open/{name}") == code.encode()

    def log_in(self, browser: Browser, password: str) -> Session:
        return WordpressSession(browser, password)


PRODUCTS: dict[str, Product] = {
    "tryton": Tryton(),
    "creme": Creme(),
    "odoo": Odoo(),
    "notes": Notes(),
    "wordpress": Wordpress(),
}
