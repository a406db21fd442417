"""Compare one user's latencies with and without TLS between the nodes of one cluster.

This runs the row `encryption` on a kept site of the integration tests, which is unusable
afterwards: `HAMGR_SITE=SITE python -m tests.bench.app.encryption wordpress`
"""

import json
import math
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from statistics import mean, median, stdev

import click

from tests.bench.app import serving
from tests.bench.app.applications import APPLICATIONS, PAGE_RECORDS
from tests.bench.app.bench import Bench
from tests.bench.app.load import Request
from tests.bench.app.results import Figure, Results, RowResult
from tests.bench.app.systems import User, log, timed
from tests.bench.app.tls_switch import TlsSwitch
from tests.integration.app.harness import App
from tests.integration.app.products import PRODUCTS, Product
from tests.integration.app.single_servers import HOST, PASSWORD
from tests.integration.app.users import ERRORS, Browser
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Site, wait_for
from tests.integration.security.wiretap import ALL_PROTOCOLS, captured
from tests.lab import netns

Actions = Mapping[str, Callable[[], object]]
Turn = dict[str, list[float]]
"""The milliseconds of each action between two switches."""
_TARGET_PERCENT = 10
_PERIOD_S = 200
_TURN_S = 3
_WARM_UP_S = 2
"""A switch reloads the proxies, which lose their TLS sessions. Their first health checks then make
full handshakes, which a running cluster rarely does, and which would slow only the mode with TLS.
"""
_SET_PASSWORD = {
    "notes": f"psql -Xc \"UPDATE admin SET password = '{PASSWORD}'\"",
    "wordpress": (
        'php -r \'require "/usr/share/wordpress/wp-load.php"; '
        f'wp_set_password("{PASSWORD}", username_exists("admin"));\''
    ),
}


def encryption(bench: Bench) -> Iterator[Figure]:
    """What TLS between the nodes adds to the figures of `latency`."""
    cluster = bench.cluster()
    user = cluster.log_in()
    actions = serving.actions_on(cluster, user)
    cluster.remember(is_unusable=True)
    yield from compare(cluster.site, user, actions, bench.period_s(_PERIOD_S))


def compare(site: Site, user: User, actions: Actions, period_s: float) -> Iterator[Figure]:
    """Let both modes take turns for `period_s`, and at least twice."""
    server = site[json.loads(user.browser.request(Product.probe()))["node"]]
    is_remote = not server.has_address(_users_address(site))
    yield Figure("hamgr", "The server is on another node than the address", int(is_remote), "")
    active = {group["name"]: group["active"] for group in status(server)["groups"]}
    is_apart = server.name not in active["crm-db"]
    yield Figure("hamgr", "The server is on another node than the primary", int(is_apart), "")
    log("stopping the agents, and creating the volumes")
    server.run("hamgr maintenance on --yes")
    switches = {node: TlsSwitch(node) for node in site.nodes}
    site.each(lambda node: switches[node].prepare())
    site.each(lambda node: switches[node].mount())
    switches[server].copy_files()

    def take_turn(is_encrypted: bool) -> Turn:
        site.each(lambda node: switches[node].select(is_encrypted))
        site.each(lambda node: switches[node].close_other_sessions(is_encrypted))
        wait_for(lambda: _succeed(actions), "answers after the switch", 30)
        _verify(site, user, is_encrypted)
        _measure(actions, _WARM_UP_S)
        turn = _measure(actions, _TURN_S)
        medians = ", ".join(f"{title} {median(values):.1f}" for title, values in turn.items())
        log(f"TLS {'on' if is_encrypted else 'off'}: {medians} ms")
        return turn

    turns: dict[bool, list[Turn]] = {False: [], True: []}
    order = [False, True]
    deadline = time.monotonic() + period_s
    while len(turns[True]) < 2 or time.monotonic() < deadline:
        for is_encrypted in order:
            turns[is_encrypted].append(take_turn(is_encrypted))
        order.reverse()  # A growing database would otherwise slow the second mode more.
    yield from figures(turns[False], turns[True])


def figures(plain: Sequence[Turn], encrypted: Sequence[Turn]) -> Iterator[Figure]:
    """Yield the medians, and the geometric mean of their ratios in adjacent turns.

    Other work on the machine slows both turns of a pair, and so has little effect on their ratio.
    """
    for title in plain[0]:
        without_ms = [median(turn[title]) for turn in plain]
        with_ms = [median(turn[title]) for turn in encrypted]
        yield Figure("baseline", title, median(without_ms), "ms")
        yield Figure("hamgr", title, median(with_ms), "ms")
        logarithms = [math.log(on / off) for off, on in zip(without_ms, with_ms, strict=True)]
        percent = 100 * math.exp(mean(logarithms))
        yield Figure("hamgr", f"{title}, added by TLS", percent - 100, "%", at_most=_TARGET_PERCENT)
        error = percent * stdev(logarithms) / math.sqrt(len(logarithms))
        yield Figure("hamgr", f"{title}, standard error", error, "%")


def _users_address(site: Site) -> str:
    has_vip = any(node.has_address(App.vip) for node in site.nodes)
    return App.vip if has_vip else site.nodes[0].address


def _succeed(actions: Actions) -> bool:
    try:
        for action in actions.values():
            action()
    except ERRORS as error:
        log(f"not ready: {error}")
        return False
    return True


def _verify(site: Site, user: User, is_encrypted: bool) -> None:
    """Require that an uploaded file can be read on the network exactly if TLS is off."""
    marker = secrets.token_hex(8).encode()
    tap = netns.open_socket(site.switch, socket.AF_PACKET, socket.SOCK_RAW, ALL_PROTOCOLS)
    with captured(tap) as frames:
        user.session.upload(marker)
    # The request passes at most one link between nodes, and the file passes two. The switch shows
    # each frame at two ports.
    count = frames.count(marker)
    assert count == 0 if is_encrypted else count >= 4, f"the upload was readable {count} times"


def _measure(actions: Actions, duration_s: float) -> Turn:
    turn: Turn = {title: [] for title in actions}
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline:
        for title, action in actions.items():
            turn[title].append(1000 * timed(action))
    return turn


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("product", type=click.Choice([*_SET_PASSWORD]))
@click.option("--site", "name", envvar="HAMGR_SITE", required=True, help="Default: HAMGR_SITE.")
@click.option("--seconds", type=click.FloatRange(5), default=_PERIOD_S, help="For all turns.")
def main(product: str, name: str, seconds: float) -> None:
    """Print the table."""
    site = Site(name)
    if len(site.nodes) != 3:
        raise click.BadParameter("name a running site with three nodes", param_hint="--site")
    site.nodes[0].run(f"sh /etc/hamgr/apps/crm/run {_SET_PASSWORD[product]}")
    with closing(Browser(site.switch, _users_address(site), HOST, "")) as browser:
        session = PRODUCTS[product].log_in(browser, PASSWORD)
        for number in range(PAGE_RECORDS):
            session.write(f"Record{number}")
        page = Request("/notes") if product == "notes" else APPLICATIONS[product].page(browser)
        user = User(browser, session, page)
        measured = list(compare(site, user, serving.actions_of(user), seconds))
    click.echo(Results({}, [RowResult(product, "encryption", figures=measured)]).table())


if __name__ == "__main__":
    main()
