"""A database without a VIP behind two web applications, and the cases that all drivers share."""

import itertools
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, nullcontext
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, ClassVar

from tests.integration.install.cluster import VIP, problem_codes
from tests.integration.install.nodes import Node, wait_for
from tests.lab import netns
from tests.soak.database import GROUP, Database
from tests.support.databases import ledger_site

PROXY_PORT = 6432
PASSWORD_FILE = "/etc/ledger-password"
SECOND_VIP = "10.0.0.101"
_NODES = 'nodes = ["n1", "n2", "n3"]'
_SITE = """
[group.{name}-lb]
{nodes}
mode = "clone"
[[group.{name}-lb.service]]
name = "web"
driver = "haproxy"
listen = "{vip}:80"
backends = {{ group = "app", port = {port} }}
routes = [{{ path = "/websocket", port = 8072 }}]
vip_drain_timeout = "10s"
[group.{name}]
{nodes}
vips = ["{vip}/24"]
colocate_with = ["{name}-lb"]
"""


class WithoutVip(Database):
    """The database, `ledger_site` on each node, and its scheduler."""

    login: ClassVar[tuple[str, str, str]]
    """The user, the password and the database."""
    service_keys: ClassVar[str]
    proxy_keys: ClassVar[str]

    def prepare_site(self) -> None:
        def prepare(node: Node) -> None:
            node.write(PASSWORD_FILE, self.login[1], 0o600)
            node.write("/usr/local/lib/ledger_site.py", Path(ledger_site.__file__).read_text())
            for action in ("serve", "schedule"):
                node.write(
                    f"/etc/systemd/system/ledger-{action}.service",
                    "[Service]\nExecStart=/usr/lib/hamgr/current/bin/python3 "
                    f"/usr/local/lib/ledger_site.py {action} {self.driver} {PROXY_PORT} "
                    f"{' '.join(self.login)}\n",
                )
            node.run("systemctl disable --now haproxy; systemctl daemon-reload")

        self.site.each(prepare)

    def configuration(self) -> str:
        user, _, database = self.login
        return f"""
[group.{GROUP}]
{_NODES}
[[group.{GROUP}.service]]
name = "db"
driver = "{self.driver}"
promotable = true
{self.service_keys}
[group.app]
{_NODES}
mode = "clone"
[[group.app.service]]
name = "proxy"
listen = "127.0.0.1:{PROXY_PORT}"
{self.proxy_keys}
[[group.app.service]]
name = "server"
driver = "systemd"
unit = "ledger-serve.service"
{_SITE.format(name="web", nodes=_NODES, vip=VIP, port=8000)}
{_SITE.format(name="second", nodes=_NODES, vip=SECOND_VIP, port=8072)}
[group.cron]
{_NODES}
colocate_with = ["app"]
stop_within = "4s"
[[group.cron.service]]
name = "cron"
driver = "systemd"
unit = "ledger-schedule.service"
restart_with_primary = "{GROUP}"
monitor_checks = ["ran"]
[check.ran]
query = "SELECT max(number) FROM ledger WHERE writer = 'cron'"
max_age = "15s"
database_group = "{GROUP}"
database = "{database}"
user = "{user}"
password_file = "{PASSWORD_FILE}"
timeout = "10s"
"""

    def view(self, node: Node, group: str) -> dict[str, Any]:
        """Return a group as a node's agent sees it locally, or {}."""
        groups = ((self.agent_status(node) or {}).get("snapshot") or {}).get("groups", ())
        return next((dict(each) for each in groups if each["name"] == group), {})

    def holder(self, *, other_than: Node | None = None, group: str = GROUP) -> Node:
        nodes = [node for node in self.nodes if node != other_than]
        return wait_for(
            lambda: next((node for node in nodes if self.view(node, group).get("up")), None),
            f"a holder of {group}",
        )

    def request(self, method: str, path: str, address: str = VIP) -> tuple[int, str]:
        """Return the status, or 0, and the body of a request from the client."""
        with closing(HTTPConnection(address, timeout=60)) as connection:
            try:
                with netns.entered(self.site.switch):
                    connection.connect()
                connection.request(method, path)
                response = connection.getresponse()
                return response.status, response.read().decode()
            except (OSError, HTTPException) as error:
                return 0, repr(error)

    def local_session(self, node: Node, database: str = "") -> "closing[Any]":
        """Connect to a node's proxy. Raises LabError."""
        user, password, default = self.login
        with self.on(node):
            return closing(
                ledger_site.connect(self.driver, PROXY_PORT, user, password, database or default)
            )

    @contextmanager
    def users(self) -> Iterator[list[tuple[int, str]]]:
        """Write while the block runs, and yield the failures. No acknowledged row may be lost."""
        name, numbers, done = f"user-{time.time_ns()}", itertools.count(1), threading.Event()
        written: list[int] = []
        failures: list[tuple[int, str]] = []

        def work() -> None:
            while not done.wait(0.02):
                result = self.request("POST", f"/{name}/{(number := next(numbers))}")
                if result[0] == 200:
                    written.append(number)
                else:
                    failures.append(result)

        def wait_written() -> None:
            count = len(written)
            wait_for(lambda: len(written) > count + 6, "writes")

        with ThreadPoolExecutor() as threads:
            workers = [threads.submit(work) for _ in range(3)]
            try:
                wait_written()
                yield failures
                wait_written()
            finally:
                done.set()
        assert not any(each.exception() for each in workers)
        assert {*written} <= self.rows(self.holder(), name, 0)

    def wait_scheduled(self) -> None:
        """Wait until the scheduler has run again."""
        now = int(time.time())
        wait_for(lambda: self.rows(self.holder(), "cron", now + 1), "the scheduler")

    def switch_over(self) -> None:
        """Move the primary."""
        former = self.holder()
        self.others(former)[0].run(f"hamgr switchover {GROUP} --yes")
        self.holder(other_than=former)


def check_addresses(site: WithoutVip) -> None:
    """Each VIP has its own proxy on the same port, and a route reaches another port."""
    assert site.request("GET", "/") == (200, "8000")
    assert site.request("GET", "/websocket") == (200, "8072")
    assert site.request("GET", "/", SECOND_VIP) == (200, "8072")


def check_switchovers(site: WithoutVip) -> None:
    """No request fails, and the scheduler is restarted without a failure being counted."""
    site.nodes[0].run("hamgr clear cron")
    with site.users() as failures:
        for _ in range(2):
            site.switch_over()
            site.wait_scheduled()
    assert not failures
    [service] = site.view(site.holder(group="cron"), "cron")["services"]
    assert not service["failures"]


def check_rolling_reboot(site: WithoutVip) -> None:
    """No request fails while the node of the primary reboots, twice."""
    with site.users() as failures:
        for _ in range(2):
            site.holder().reboot()
            site.wait_healthy()
    assert not failures


def check_superseded_primary(site: WithoutVip, fault: str) -> None:
    """The proxy beside the former primary acknowledges no write, and the others follow."""
    former = site.holder()
    agent = former.processes("hamgr agent --config ")

    def write(number: int, connection: Any = None) -> None:
        with nullcontext(connection) if connection else site.local_session(former) as session:
            session.cursor().execute("INSERT INTO ledger VALUES (%s, %s)", (fault, number))

    threads = ThreadPoolExecutor()
    with site.local_session(former) as earlier, site.users():
        earlier.cursor().execute("SELECT 1")
        try:
            if fault == "frozen":
                former.signal(agent, signal.SIGSTOP)
            else:
                site.site.partition(former.name)
            wait_for(
                lambda: any(site.view(node, GROUP).get("up") for node in site.others(former)),
                "a new primary",
            )
            writes = [threads.submit(write, 0, earlier), threads.submit(write, 1)]
            done, _ = wait(writes, 5)
            assert all(each.exception() for each in done)
        finally:
            former.signal(agent, signal.SIGCONT)
            site.site.heal()
        wait(writes, 60)
    acknowledged = {number for number, each in enumerate(writes) if not each.exception(0)}
    assert acknowledged <= site.rows(site.holder(), fault, 0)


def check_power_cut(site: WithoutVip) -> None:
    """A transaction on a dead primary ends when the next one is up, long before TCP gives up."""
    former = site.holder()
    node = site.others(former)[0]
    with site.local_session(node) as session, site.users():
        session.cursor().execute("BEGIN")
        former.power_off()
        running = ThreadPoolExecutor().submit(session.cursor().execute, "SELECT 1")
        site.holder(other_than=former)
        assert running.exception(5)
    former.power_on()
    former.wait_booted()


def check_idle_scheduler(site: WithoutVip) -> None:
    """A scheduler that lives but does not run is reported, and restarted."""
    node = site.holder(group="cron")
    node.signal(node.processes("ledger_site.py schedule"), signal.SIGSTOP)

    def states() -> set[str]:
        return {each["state"] for each in (site.agent_status(node) or {})["checks"]}

    wait_for(lambda: site.view(node, "cron")["services"][0]["failures"], "the restart")
    site.wait_scheduled()
    wait_for(lambda: states() == {"passing"}, "the check")
    node.write(PASSWORD_FILE, "wrong", 0o600)
    try:
        wait_for(lambda: "check_failing" in problem_codes(node), "a problem")
    finally:
        node.write(PASSWORD_FILE, site.login[1], 0o600)


def check_second_database(site: WithoutVip, preparation: str, keys: str) -> None:
    """Another database of the same kind shares the nodes."""
    site.site.each(lambda node: node.run(preparation))
    node = site.nodes[0]
    group = (
        f'\n[group.other]\n{_NODES}\n[[group.other.service]]\nname = "db"\n'
        f'driver = "{site.driver}"\npromotable = true\n{site.service_keys}\n{keys}\n'
    )
    node.write("/etc/hamgr/new.toml", node.read("/etc/hamgr/hamgr.toml") + group, 0o600)
    with site.users() as failures:
        node.run("hamgr config apply /etc/hamgr/new.toml --overwrite --yes", 600)
        site.wait_healthy()
        node.run("hamgr switchover other --yes")
    assert not failures
