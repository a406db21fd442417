"""`make demo`: the primary database moves, and then loses power, while clients use the CRM."""

import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress

import click

from hamgr.config.web import WebSettings, parse_listener
from hamgr.model.types import SECOND
from tests.integration.postgresql import tryton, tryton_cache, users
from tests.integration.postgresql.cluster import GROUP
from tests.integration.postgresql.crm import WEB_GROUP, WEB_PORT, WEB_VIP, Crm, running_crm
from tests.integration.postgresql.forwarder import forwarded
from tests.integration.postgresql.writer import Writer
from tests.lab.spec import CLIENT, LabError, namespace

_STEADY_S = 3.0
"""How long the client works undisturbed before and after the failure."""
_DISK_MB = 1024
"""Gives each database a file system of its own, because /run may be too small."""


@click.command()
@click.option("--interval-ms", default=100, show_default=True, help="The heartbeat interval.")
@click.option("--keep", is_flag=True, help="Then serve the dashboard and Tryton until Ctrl-C.")
def main(interval_ms: int, keep: bool) -> None:
    """Run Tryton on PostgreSQL in a three-node lab, move the primary, and cut its power."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    began = time.monotonic()

    def progress(text: str) -> None:
        click.echo(f"[{time.monotonic() - began:4.0f} s] {text}")

    try:
        tryton_cache.installation(progress, web_client=keep)
        with running_crm(
            "demo", progress=progress, interval_ms=interval_ms, disk_mb=_DISK_MB
        ) as crm:
            if keep:
                _restart_processes(crm)  # The dashboard then shows the failover.
            outcomes = switch_over(crm, progress), cut_power(crm, progress)
            is_ok, result = all(ok for ok, _ in outcomes), "  ".join(text for _, text in outcomes)
            if keep:
                progress(result)
                serve(crm)
            progress("removing the lab ...")
    except (LabError, AssertionError, OSError) as error:
        is_ok, result = False, str(error)
    click.echo(f"demo: {'ok' if is_ok else 'FAILED'}  {result}")
    raise SystemExit(0 if is_ok else 1)


def switch_over(crm: Crm, progress: Callable[[str], None]) -> tuple[bool, str]:
    """Move the primary. Return whether all requests succeeded, and a summary."""
    cluster, former = crm.cluster, crm.cluster.primary()
    progress(f"{users.COUNT} users read and write in Tryton, and repeat no request ...")
    with (
        users.working_users(namespace(crm.lab.spec.name, CLIENT), WEB_VIP) as working,
        working.observed() as requests,
    ):
        _show(crm, former, "switchover", GROUP, "--yes")
        cluster.primary(other_than=former)
        cluster.wait_replicating()
    failed = len(users.failures(requests))
    result = f"switchover: {failed} of {len(requests)} requests failed"
    progress(f"{result}; the slowest took {users.longest_s(requests):.2f} s")
    return not failed and not working.lost(crm.api()), result


def cut_power(crm: Crm, progress: Callable[[str], None]) -> tuple[bool, str]:
    """Fail the primary's node and bring it back. Return whether nothing was lost, and a summary."""
    cluster = crm.cluster
    former = cluster.primary()
    if crm.web_node() != former:
        cluster.hamgr(former, "switchover", WEB_GROUP, "--to", former, "--yes")
    progress(f"a client creates sales opportunities through HAProxy and Tryton at {WEB_VIP} ...")
    client, sql_client = crm.write(), cluster.write()
    _let_work(crm, client, sql_client)
    _show(crm, former, "status", "--wait", "20")

    progress(f"{len(client.commits())} opportunities so far; cutting the power of {former} ...")
    cut = crm.lab.crash(former)
    _let_work(crm, client, sql_client)
    # The power was cut shortly before `crash` returned.
    outage_s, sql_outage_s = (each.longest_gap_s(cut - SECOND) for each in (client, sql_client))
    primary = cluster.primary(other_than=former)
    progress(f"{primary} is the primary, and HAProxy on {crm.web_node()} serves the client")
    progress(f"outage: {outage_s:.2f} s through Tryton, {sql_outage_s:.2f} s for an SQL client")

    progress(f"restoring the power of {former}, which rejoins as a replica ...")
    cluster.heal()
    cluster.wait_replicating()
    _let_work(crm, client, sql_client)
    client.stop()
    sql_client.stop()
    _show(crm, primary, "database", "status")

    acknowledged, lost = len(crm.commits()), len(crm.lost())
    cluster.assert_nothing_lost()
    return lost == 0, (
        f"power cut: outage {outage_s:.2f} s (SQL {sql_outage_s:.2f} s)  "
        f"opportunities acknowledged {acknowledged}  found {acknowledged - lost}  lost {lost}"
    )


def serve(crm: Crm) -> None:
    """Offer the dashboard and Tryton on this machine's loopback interface until an interrupt."""
    lab, (address, port) = crm.lab, parse_listener(WebSettings().listen)

    def running_node() -> str:
        nodes = [node for node in lab.nodes.values() if node.name not in lab.faults.off]
        return nodes[0].namespace if nodes else namespace(lab.spec.name, CLIENT)

    with (
        suppress(KeyboardInterrupt),
        forwarded(running_node, str(address), port) as dashboard,
        forwarded(lambda: namespace(lab.spec.name, CLIENT), WEB_VIP, WEB_PORT) as server,
    ):
        _restart_processes(crm)
        crm.write(per_second=1)
        command, name = f"{sys.prefix}/bin/python -m tests.lab", f"--name {lab.spec.name}"
        click.echo(
            f"\nDashboard: http://127.0.0.1:{dashboard}/\n"
            f"CRM:       http://127.0.0.1:{server}/  database {tryton.DATABASE}, "
            f"user {tryton.USER}, password {tryton.PASSWORD}\n\n"
            "Try these commands as root in another terminal:\n"
            f"  {command} exec {name} n3 -- hamgr status\n"
            f"  {command} fault crash {name} {crm.cluster.primary()}\n"
            f"  {command} heal {name}\n\n"
            "Press Ctrl-C to remove the cluster."  # .ci/progress adds nothing after this line.
        )
        while True:
            time.sleep(1)
            _restart_processes(crm)


def _restart_processes(crm: Crm) -> None:
    """Start the agent and the dashboard on each node that has power, as systemd would."""
    for node in crm.lab.nodes.values():
        with suppress(LabError):
            if node.name not in crm.lab.faults.off:
                node.start_agent()
                node.start_web()


def _let_work(crm: Crm, *clients: Writer) -> None:
    for client in clients:
        crm.cluster.wait_writing(client)
    time.sleep(_STEADY_S)


def _show(crm: Crm, node: str, *arguments: str) -> None:
    output = crm.lab.hamgr(node, *arguments).stdout
    click.echo(f"\n$ hamgr {' '.join(arguments)}   (on {node})\n{output}")


if __name__ == "__main__":
    main()
