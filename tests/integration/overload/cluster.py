"""Installs an application with few workers, and observes its servers."""

import http.client
import json
import re
import resource
import secrets
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress

from hamgr.config.apps.application import PROCESS_OFFSET
from hamgr.status.codes import ProblemCode, Trait
from tests.integration.app.harness import KEPT_SITE, App, formed_cluster
from tests.integration.app.products import Notes, Product
from tests.integration.app.users import ERRORS
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, Site, wait_for
from tests.integration.overload import visitors
from tests.integration.overload.visitors import BALANCER, Answer, Visitors, results
from tests.lab import netns
from tests.soak import health

WORKERS = 2
"""The concurrency of each node's server. A single server has that of all nodes together."""
SERVER_UNIT = "hamgr-app-crm.web.service"
MOUNT_PROCESS = "glusterfs .* /srv/hamgr/crm"
START_DELAY = "/etc/notes-start-delay"
SATURATED = "saturated"
REACTION_S = 90
"""The time for hamgr to notice a change on a busy machine. The benchmark has the real limit."""
BLOCKED_S = 20
"""A user who waits for longer counts as blocked."""
_SERVER_PORT = 7500 + PROCESS_OFFSET


class ImpatientNotes(Notes):
    """The small application, with limits that a test can wait for."""

    RESPONSE_TIMEOUT_S = 60
    QUEUE_TIMEOUT_S = 30

    def install_software(self, node: Node) -> None:
        super().install_software(node)
        if profile := node.read("notes.toml"):
            profile += f'\n[proxy]\nresponse_timeout = "{self.RESPONSE_TIMEOUT_S}s"\n'
            profile += f'queue_timeout = "{self.QUEUE_TIMEOUT_S}s"\n'
            node.write("notes.toml", profile)


@contextmanager
def formed(product: Product) -> Iterator[App]:
    """Yield the application, which has no password until it is installed.

    HAMGR_SITE is created if it is missing, and keeps the password for the next run.
    """
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    if KEPT_SITE and Site(KEPT_SITE).directory.exists():
        Site(KEPT_SITE).heal()
    elif KEPT_SITE:
        Site.create(KEPT_SITE, 3, product.packages, shared=product.shared())
    with formed_cluster(product) as cluster:
        visitors.add_addresses(cluster.site)
        password = cluster.site.directory / f"password-{type(product).__name__}"
        if password.exists():
            cluster.app.password = password.read_text()
        else:
            # This is the state after `apt-get install nginx`. The start fails beside Apache.
            cluster.site.each(lambda node: node.run("systemctl enable nginx.service"))
            cluster.site.nodes[1].attempt("systemctl start nginx.service")
        yield cluster.app
        password.write_text(cluster.app.password)


def end_faults(app: App) -> None:
    """Undo what a test may have left behind, and wait until all servers get users."""
    nodes = app.cluster.site.nodes
    for node in nodes:
        node.file(START_DELAY).unlink(missing_ok=True)
        app.product.repair_code(node)
        node.signal(node.processes(f"{MOUNT_PROCESS}|notes serve"), signal.SIGCONT)
    wait_for(lambda: problems(app) <= {SATURATED}, "a healthy cluster", 300)
    wait_for_pool(app, app.servers())


def trust_balancer(app: App) -> None:
    """Make BALANCER a trusted proxy, unless it is one."""
    node = app.cluster.site.nodes[0]
    applied = node.run("hamgr config show --applied")
    if BALANCER not in applied:
        line = f'trusted_proxies = ["{BALANCER}/32"]'
        node.write("new.toml", re.sub(r"(?m)^\[app\.crm\]$", rf"\g<0>\n{line}", applied))
        node.run("hamgr config apply new.toml --overwrite --yes --timeout 150")


def all_workers(app: App) -> int:
    """Return how many requests the cluster works on at once."""
    return WORKERS * len(app.cluster.site.nodes)


def fully_used(app: App) -> dict[str, int]:
    """Return the `peaks` of requests that have used all workers, and never more."""
    servers = app.servers()
    return {node.name: all_workers(app) // len(servers) for node in servers}


def problems(app: App) -> set[str]:
    """Return the codes of the problems that any node reports, without reminders."""
    codes = set()
    for node in app.cluster.site.nodes:
        if not (body := health.request(node, "/api/v1/status")):
            codes.add(ProblemCode.WEB_UNAVAILABLE.value)
            continue
        codes |= {each["code"] for each in json.loads(body)["status"]["problems"]}
    return {
        code for code in codes if code == SATURATED or not ProblemCode(code).has(Trait.REMINDER)
    }


def sample(app: App, proxy: str = "") -> list[Answer]:
    """Send so many requests at once that each server in the pool gets one."""
    with Visitors(app) as crowd:
        path = app.product.probe(0.4)
        return results(crowd.send(path, proxy=proxy) for _ in range(2 * all_workers(app)))


def wait_for_pool(app: App, nodes: Iterable[Node], proxy: str = "", status: int = 200) -> None:
    """Wait until exactly these nodes answer, and all with `status`. Raises TimeoutError."""
    expected = {node.name for node in nodes}
    answers: list[Answer] = []

    def is_reached() -> bool:
        answers[:] = sample(app, proxy)
        if any(each.status != status for each in answers):
            return False
        return {each.report.node for each in answers} == expected

    try:
        wait_for(is_reached, f"answers from exactly {sorted(expected)}", REACTION_S)
    except TimeoutError as error:
        error.add_note("\n".join(f"{each.status} {each.text[:100]!r}" for each in answers))
        raise


def server_status(node: Node) -> int:
    """Return the HTTP status that a node's server gives without the proxy."""
    connection = http.client.HTTPConnection("127.0.0.1", _SERVER_PORT, timeout=BLOCKED_S)
    with suppress(*ERRORS), closing(connection):
        with netns.entered(node.namespace):
            connection.request("GET", Product.probe())
        return connection.getresponse().status
    return visitors.NO_RESPONSE


def server_started(node: Node) -> float:
    """Return the monotonic time of the last start of a node's server, or 0."""
    shown = node.run(f"systemctl show --value -p ExecMainStartTimestampMonotonic {SERVER_UNIT}")
    return int(shown) / 1e6


def work(app: App, seconds: float) -> None:
    """Log in from the client's own address, and work. Fail after an error or a long wait."""

    @contextmanager
    def promptly(what: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        waited = time.monotonic() - began
        assert waited < BLOCKED_S, f"the user waited {waited:.0f} s for {what}"

    with closing(app.browser()) as browser:
        with promptly("the login"):
            session = app.product.log_in(browser, app.password)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            content = secrets.token_hex(2000).encode()
            with promptly("a new record"):
                session.write(secrets.token_hex(8))
            with promptly("an upload"):
                name = session.upload(content)
            with promptly("a download"):
                assert session.download(name) == content
            time.sleep(0.5)


@contextmanager
def undisturbed(app: App) -> Iterator[None]:
    """Fail if a process of the application is restarted, or a group moves, during the block."""
    site = app.cluster.site
    servers = app.servers()

    def invocations(node: Node) -> set[str]:
        units = "hamgr.service 'hamgr-app-crm.*' 'hamgr-server-*'"
        shown = node.run(f"systemctl show -p Id,InvocationID {units}")
        assert SERVER_UNIT in shown or node not in servers, f"the server on {node} does not run"
        # systemd unloads and loads the stopped units at will.
        return {unit for unit in shown.strip().split("\n\n") if re.search(r"ID=\w", unit)}

    def grants() -> dict[str, tuple[str, int]]:
        groups = status(site.nodes[0])["groups"]
        return {each["name"]: (each["holder"], each["epoch"]) for each in groups}

    former_invocations = site.each(invocations)
    former_grants = grants()
    yield
    assert site.each(invocations) == former_invocations, "a unit was restarted"
    assert grants() == former_grants, "a group has moved"
