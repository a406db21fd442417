"""The rows about requests: their latency and rate, and what faults and overload do to them."""

import json
import math
import secrets
import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from statistics import mean, median

from hamgr.config.expansion import STOP_WITHIN
from hamgr.model.types import SECOND
from tests.bench.app.applications import PAGE_RECORDS
from tests.bench.app.bench import Bench
from tests.bench.app.load import Load, Request
from tests.bench.app.results import Figure
from tests.bench.app.systems import Cluster, Server, User, timed
from tests.bench.app.targets import SERVER_MOVE
from tests.integration.app import users
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.users import failures, longest_s
from tests.soak.background import repeating

_LATENCY_ROUNDS = 50
_WARM_UP_ROUNDS = 10
_UPLOAD_BYTES = 100_000
_USERS = 12
_THROUGHPUT_ROUNDS = 3
_CAPACITY_PERIOD_S = 10
"""A multiple of each `slow_request_s`, because all workers finish those at the same moment."""
_OVERLOAD_FACTOR = 5
_QUIET_S = 10
"""A fault is over when it has had no effect for this long."""


def percentile_95(values: Sequence[float]) -> float:
    return sorted(values)[math.ceil(0.95 * len(values)) - 1]


def longest_gap_s(times: Sequence[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(sorted(times)))


def latency(bench: Bench) -> Iterator[Figure]:
    """One user's page, save, upload and download."""
    actions = {each.column: actions_on(each, _reader(each, "")) for each in bench.systems()}
    durations_ms = defaultdict(list)
    for _ in range(_WARM_UP_ROUNDS + _LATENCY_ROUNDS):
        for column, named in actions.items():
            for title, action in named.items():
                durations_ms[column, title].append(1000 * timed(action))
    for (column, title), values in durations_ms.items():
        warm = values[_WARM_UP_ROUNDS:]
        yield Figure(column, f"{title}, median", median(warm), "ms")
        yield Figure(column, f"{title}, 95th percentile", percentile_95(warm), "ms")


def actions_of(user: User) -> dict[str, Callable[[], object]]:
    """Return a user's four actions by title. They must run in this order."""
    session = user.session
    uploaded = []

    def upload() -> None:
        uploaded.append(session.upload(secrets.token_hex(_UPLOAD_BYTES // 2).encode()))

    def download() -> None:
        assert len(session.download(uploaded[-1])) == _UPLOAD_BYTES, "a download is incomplete"

    return {
        "Page": user.read_page,
        "Save": lambda: session.write(secrets.token_hex(8)),
        "Upload": upload,
        "Download": download,
    }


def actions_on(system: Server, user: User) -> dict[str, Callable[[], object]]:
    """Return `actions_of`, and those of a second user if the application has cache files."""
    actions = actions_of(user)
    if system.application.cache_cookie:
        cached = _reader(system, system.application.cache_cookie)
        actions["Page with cache files"] = cached.read_page
        actions["Save with cache files"] = lambda: cached.session.write(secrets.token_hex(8))
    return actions


def _reader(system: Server, cookie: str) -> User:
    """Log in and verify the page, because h2load sees only its status."""
    user = system.log_in()
    if cookie:
        user.browser.cookies[cookie] = "1"
    page = user.read_page()
    assert len(json.loads(page)) == PAGE_RECORDS, f"wrong page: {page[:200]!r}"
    return user


def _page_load(system: Server, cookie: str) -> Load:
    # Each user logs in, because PHP serves the requests of one session one at a time.
    requests = [_reader(system, cookie).page_with_cookies() for _ in range(_USERS)]
    return Load(system.site, system.address, requests)


def throughput(bench: Bench) -> Iterator[Figure]:
    """The pages of twelve users who never pause."""
    cookie = bench.application.cache_cookie
    loads = {system.column: _page_load(system, cookie) for system in bench.systems()}
    rounds = defaultdict(list)
    for _ in range(_THROUGHPUT_ROUNDS):
        for column, load in loads.items():
            rounds[column].append(load.from_users(_USERS, bench.period_s(45) / _THROUGHPUT_ROUNDS))
    for column, answers in rounds.items():
        yield Figure(column, "Pages", mean(each.successes_per_s for each in answers), "/s")
        yield Figure(column, "Error responses", sum(each.failures for each in answers), "")
        durations_s = [seconds for each in answers for seconds in each.durations_s]
        if durations_s:
            yield Figure(column, "95th percentile", 1000 * percentile_95(durations_s), "ms")


def overload(bench: Bench) -> Iterator[Figure]:
    """Five times the capacity, with requests that occupy a worker but no processor."""
    seconds = bench.application.slow_request_s
    request = Request(bench.application.product.probe(seconds))
    for system in bench.systems():
        load = Load(system.site, system.address, [request], warm_up_s=1.5 * seconds)
        capacity = 0.0
        for count in (16, 64, 256, 1024):
            answers = load.from_users(count, _CAPACITY_PERIOD_S)
            capacity = max(capacity, answers.successes_per_s)
            if answers.successes_per_s < 0.7 * count / seconds:  # Users wait for a worker.
                break
        yield from _overloaded(system, load, capacity, bench.period_s(120))


def overload_pages(bench: Bench) -> Iterator[Figure]:
    """Five times the capacity, with pages, which exhaust the processors."""
    for system in bench.systems():
        load = _page_load(system, cookie="")
        capacity = load.from_users(_USERS, 2 * _CAPACITY_PERIOD_S).successes_per_s
        yield from _overloaded(system, load, capacity, bench.period_s(120))


def _overloaded(system: Server, load: Load, capacity: float, period_s: float) -> Iterator[Figure]:
    column = system.column
    assert capacity, "no request succeeds even without overload"
    yield Figure(column, "Capacity", capacity, "/s")
    answers = load.at_rate(_OVERLOAD_FACTOR * capacity, period_s)
    percent = 100 * answers.successes_per_s / capacity
    yield Figure(column, "Successful requests / capacity", percent, "%", at_least=80)
    yield Figure(column, "Error responses", answers.failures / period_s, "/s")
    if answers.durations_s:
        yield Figure(column, "Median of the successful requests", median(answers.durations_s))
    if isinstance(system, Cluster):
        yield Figure(column, "First login afterwards", timed(system.log_in))
    else:  # It would work on abandoned requests during the next row.
        units = system.application.units
        system.run(f"systemctl kill --signal=KILL {units}; systemctl restart {units}")


def broken_node(bench: Bench) -> Iterator[Figure]:
    """The time until a node with broken code gets no users, and until it returns."""
    cluster = bench.cluster()
    product = bench.application.product
    node = cluster.app.cluster.others(cluster.app.holder("address"))[-1]
    if product.single_server:
        node = cluster.app.holder("app")
    browser = cluster.browser()
    served_at: dict[str, float] = defaultdict(float)
    failed_at = []

    def visit() -> None:
        try:
            served_at[json.loads(browser.request(product.probe()))["node"]] = time.monotonic()
        except users.ERRORS:
            failed_at.append(time.monotonic())

    with repeating(visit, 0.05):
        wait_for(lambda: served_at[node.name], f"an answer of {node}")
        failed_at.clear()
        broken_at = time.monotonic()

        def last_use() -> float:
            return max(broken_at, served_at[node.name], *failed_at)

        try:
            product.break_code(node)
            wait_for(
                lambda: max(served_at.values()) > last_use() + _QUIET_S,
                f"{node} to leave the pool",
                60,
            )
            yield Figure("hamgr", "Until it gets no users", last_use() - broken_at, at_most=10)
            yield Figure("hamgr", "Failed requests", len(failed_at), "")
        finally:
            product.repair_code(node)
        repaired_at = time.monotonic()
        if product.single_server:
            cluster.run(f"hamgr switchover crm-app --to {node} --yes")
        wait_for(lambda: served_at[node.name] > repaired_at, f"{node} to return")
        yield Figure("hamgr", "Until it returns after the repair", time.monotonic() - repaired_at)


def loss_of_primary(bench: Bench) -> Iterator[Figure]:
    """A power cut of the database's primary. The plain server boots again at once."""
    cluster = bench.cluster()
    primary, _, other = _separate_roles(cluster)
    with _committing(cluster, other) as commits:
        yield from _outage(cluster, primary.power_off)
    yield Figure(cluster.column, "The database commits nothing", longest_gap_s(commits))
    if cluster.app.product.single_server:
        start_s = _start_s(cluster.app.holder("app"))
        yield Figure(cluster.column, SERVER_MOVE, STOP_WITHIN / SECOND + start_s)
    if plain := bench.plain():
        (node,) = plain.site.nodes
        yield from _outage(plain, partial(_cycle_power, node))


def loss_of_address(bench: Bench) -> Iterator[Figure]:
    """A power cut of the node with the users' address."""
    cluster = bench.cluster()
    _, holder, _ = _separate_roles(cluster)
    yield from _outage(cluster, holder.power_off)


def loss_of_other(bench: Bench) -> Iterator[Figure]:
    """A power cut of the node with neither the primary nor the address."""
    cluster = bench.cluster()
    _, _, other = _separate_roles(cluster)
    yield from _outage(cluster, other.power_off)


def _start_s(node: Node) -> float:
    """Return how long systemd has last needed to empty the caches and start the server."""
    output = node.run(
        "systemctl show --value -p InactiveExitTimestampMonotonic,ActiveEnterTimestampMonotonic "
        "hamgr-caches.crm.service hamgr-app-crm.web.service"
    )
    times_us = [int(each) for each in output.split() if each != "0"]
    return (max(times_us) - min(times_us)) / 1e6


def _cycle_power(node: Node) -> None:
    node.flush()  # A plain server would lose the latest logins and uploads.
    node.power_off()
    node.power_on()


def _separate_roles(cluster: Cluster) -> tuple[Node, Node, Node]:
    """Return three different nodes: the primary, the holder of the address, and the third."""
    app = cluster.app
    primary = app.holder("db")
    if app.holder("address") == primary:
        cluster.run("hamgr switchover crm-address --yes")
        cluster.wait_healthy()
    if app.product.single_server and app.holder("app") != primary:
        cluster.run(f"hamgr switchover crm-app --to {primary} --yes")
        cluster.wait_healthy()
    holder = app.holder("address")
    (other,) = set(cluster.site.nodes) - {primary, holder}
    return primary, holder, other


@contextmanager
def _committing(cluster: Cluster, node: Node) -> Iterator[list[float]]:
    """Yield the monotonic times of the commits of a client that needs only the database."""
    server = cluster.app.servers()[0]
    command = server.run(f"hamgr app run -- echo {shlex.quote(cluster.application.commit)}")
    script = f"password=$(cat /etc/hamgr/apps/crm/database.password); timeout 1 {command}"
    commits = []

    def commit() -> None:
        if not node.attempt(script).returncode:
            commits.append(time.monotonic())

    with repeating(commit, 0.1):
        wait_for(lambda: commits, "a commit", 30)
        yield commits
        ended = time.monotonic()
        wait_for(lambda: commits[-1] > ended, "a commit")


def _outage(system: Server, fault: Callable[[], None]) -> Iterator[Figure]:
    with users.working([system.log_in().session for _ in range(users.COUNT)]) as staff:
        first = len(staff.requests)
        staff.wait_served()
        fault()
        staff.wait_served()
        time.sleep(_QUIET_S)
    requests = staff.requests[first:]
    served_at = [each.ended for each in requests if not each.error]
    yield Figure(system.column, "Nobody is served", longest_gap_s(served_at))
    yield Figure(system.column, "Longest request", longest_s(requests))
    yield Figure(system.column, "Failed requests", len(failures(requests)), "")
    if isinstance(system, Cluster):
        staff.assert_nothing_lost()
