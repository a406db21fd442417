"""Faults in the application, the proxy and the clients' network of the CRM example."""

import signal
from collections.abc import Callable

from tests.integration.install.nodes import Node
from tests.lab.netns import run
from tests.soak.crm import WEB_VIP
from tests.soak.database import Database

APPLICATION, PROXY = r"trytond\.application", r"^\S*haproxy "


def _users_nodes(database: Database) -> list[Node]:
    return [node for node in database.nodes if node.has_address(WEB_VIP)]


def signalled(
    pattern: str, number: signal.Signals, database: Database, _node: Node, *, on_all: bool = False
) -> Callable[[], object]:
    """Signal processes on the node with the users' VIP, or on all nodes."""
    nodes = database.nodes if on_all else _users_nodes(database)
    hit = [(node, node.processes(pattern)) for node in nodes]
    for node, processes in hit:
        node.signal(processes, number)

    def resume() -> None:
        for node, _ in hit:
            node.signal(node.processes(pattern), signal.SIGCONT)

    return resume


def unreachable_vip(
    database: Database, _node: Node, *, on_all: bool = False
) -> Callable[[], object]:
    """Let the switch drop what is sent from the users' VIP on its current port, or on all."""
    table = "bridge users"
    nft = database.site.client_command("nft", "-f", "-")
    script = f"add table {table}\n"
    script += f"add chain {table} entry {{ type filter hook prerouting priority 0; }}\n"
    for node in database.nodes if on_all else _users_nodes(database):
        for match in ("ip saddr", "arp saddr ip"):
            script += f"add rule {table} entry iifname {node.name} {match} {WEB_VIP} drop\n"
    run(*nft, script=script)
    return lambda: run(*nft, script=f"flush table {table}\n")
