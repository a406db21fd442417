"""`make demo`: install a CRM on three nodes, move its database, and cut a node's power."""

import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import click

from hamgr.config.web import WebSettings, parse_listener
from tests.integration.app import users
from tests.integration.app.demo_image import PACKAGES
from tests.integration.app.harness import AppCluster
from tests.integration.app.products import TrytonWithFiles
from tests.integration.app.users import Staff
from tests.integration.install import images
from tests.integration.install.nodes import Node, fresh_nodes, wait_for
from tests.integration.postgresql import tryton, tryton_cache
from tests.integration.postgresql.forwarder import forwarded
from tests.lab.spec import LabError

Progress = Callable[[str], None]
_USERS = 6
_STEADY_S = 3.0
"""How long the users work undisturbed before and after an event."""


class FullTryton(TrytonWithFiles):
    """Tryton with its sales opportunities, on nodes that have nothing else."""

    packages = PACKAGES


class SmallTryton(FullTryton):
    """Tryton with only customers, which a machine without a cache initializes much sooner."""

    options = "--set settings.modules=party"

    def shared(self) -> list[Path]:
        programs = tryton_cache.installation(database=False).environment
        return [Path(f"{programs}:{tryton_cache.PREFIX}")]


@click.command()
@click.option("--timing", default="bare-metal", show_default=True, help="As for `hamgr init`.")
@click.option("--keep", is_flag=True, help="Then serve the dashboard and Tryton until Ctrl-C.")
@click.option("--prepare", is_flag=True, help="Only build hamgr's package, and install Tryton.")
def main(timing: str, keep: bool, prepare: bool) -> None:
    """Install Tryton on three containers, move its primary database, and cut that node's power."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    began, product = time.monotonic(), FullTryton() if keep else SmallTryton()

    def progress(text: str) -> None:
        click.echo(f"[{time.monotonic() - began:4.0f} s] {text}")

    try:
        if prepare:
            click.echo("setup: preparing hamgr's package and Tryton ...")
            with ThreadPoolExecutor() as pool:
                package = pool.submit(images.build_package)
                tryton_cache.installation(database=keep, web_client=keep)
                package.result()
            return
        progress("booting three Debian machines, and installing the package ...")
        with ExitStack() as stack:
            site = stack.enter_context(fresh_nodes(3, product.packages, shared=product.shared()))
            cluster = AppCluster(site, product, stack)
            install(cluster, timing, progress)
            results = f"{switch_over(cluster, progress)}  {cut_power(cluster, progress)}"
            if keep:
                progress(results)
                serve(cluster)
            progress("removing the machines ...")
    except (LabError, AssertionError, *users.ERRORS) as error:
        click.echo("\n".join((f"demo: FAILED  {error}", *getattr(error, "__notes__", ()))))
        raise SystemExit(1) from None
    click.echo(f"demo: ok  {results}")


def install(cluster: AppCluster, timing: str, progress: Progress) -> None:
    """Run the two commands of the manual."""
    site, app = cluster.site, cluster.app
    site.each(cluster.prepare)
    progress("creating the cluster ...")
    nodes = " ".join(f"--node {node}={node.address}" for node in site.nodes)
    _show(site.nodes[0], f"hamgr init --name acme {nodes} --ssh --timing {timing}")
    progress("installing the CRM ...")
    app.password = re.findall(r"password (\S+)", _show(site.nodes[0], app.install_command()))[0]


def switch_over(cluster: AppCluster, progress: Progress) -> str:
    """Move the primary, and return a summary. Raises AssertionError if a request fails."""
    progress(f"{_USERS} users create customers and attachments, and repeat no request ...")
    with users.working([cluster.app.log_in() for _ in range(_USERS)]) as staff:
        _show(cluster.site.nodes[0], "hamgr switchover crm-db --yes")
        cluster.wait_healthy()
    staff.assert_no_failure()
    staff.assert_nothing_lost()
    slowest_s = max(each.ended - each.began for each in staff.requests)
    result = f"switchover: 0 of {len(staff.requests)} requests failed"
    progress(f"{result}; the slowest took {slowest_s:.2f} s")
    return result


def cut_power(cluster: AppCluster, progress: Progress) -> str:
    """Fail the node with the primary and the users' address, and bring it back.

    Return a summary. Raises AssertionError if a login, record or file is lost.
    """
    app, former = cluster.app, cluster.app.holder("db")
    if not former.has_address(app.vip):
        former.run(f"hamgr switchover crm-address --to {former} --yes")
        cluster.wait_healthy()
    with users.working([app.log_in() for _ in range(_USERS)]) as staff:
        _show(former, "hamgr status", may_fail=True)
        progress(f"cutting the power of {former}, which has the primary and the users' address ...")
        cut = time.monotonic()
        former.power_off()
        staff.wait_served()
        time.sleep(_STEADY_S)
    outage_s = _longest_gap_s(staff, cut)
    progress(f"users could save again after {outage_s:.2f} s, and are still logged in")
    _show(cluster.others(former)[0], "hamgr status", may_fail=True)
    progress(f"restoring the power of {former}, which fetches the missed records and files ...")
    cluster.site.heal()
    staff.assert_nothing_lost()
    cluster.wait_healthy()
    _show_healthy_status(former)
    saved = sum(bool(each.reference and not each.error) for each in staff.requests)
    return (
        f"power cut: outage {outage_s:.2f} s  "
        f"saved {saved} customers and {len(staff.files)} files  lost 0"
    )


def serve(cluster: AppCluster) -> None:
    """Offer the dashboard and Tryton on this machine's loopback interface until an interrupt."""
    site, app, (address, port) = cluster.site, cluster.app, parse_listener(WebSettings().listen)

    def running_node() -> str:
        return next((node.namespace for node in site.nodes if node.is_on), site.switch)

    with (
        suppress(KeyboardInterrupt),
        forwarded(running_node, str(address), port) as dashboard,
        forwarded(lambda: site.switch, app.vip, 443) as server,
    ):
        user = app.log_in()
        assert isinstance(user, tryton.Api)
        user.create_company()
        command = f"{sys.executable} -m tests.integration.install --site {site.name}"
        click.echo(
            f"\nDashboard: http://127.0.0.1:{dashboard}/\n"
            f"CRM:       https://127.0.0.1:{server}/  database {tryton.DATABASE}, "
            f"user {tryton.USER}, password {app.password}\n"
            "           The browser warns, because hamgr has issued the certificate.\n\n"
            "Try these commands as root in another terminal, in this directory:\n"
            f"  {command} run n3 hamgr status\n"
            f"  {command} fault power-off {app.holder('db')}\n"
            f"  {command} heal\n\n"
            "Press Ctrl-C to remove the cluster."  # .ci/progress adds nothing after this line.
        )
        while True:
            signal.pause()


def _longest_gap_s(staff: Staff, since: float) -> float:
    """Return the longest time after `since` in which no request has succeeded."""
    served = sorted(r.ended for r in staff.requests if not r.error and r.ended > since)
    return max(end - start for start, end in pairwise((since, *served)))


def _show_healthy_status(node: Node) -> None:
    """Print the first result of `hamgr status` that is healthy. Raises LabError.

    Some seconds after a node has returned, the leader may make it the successor of a group. The
    group has none in between (protocol rule 18.8), so a healthy cluster is briefly degraded again.
    """
    try:
        status = wait_for(lambda: _healthy_status(node), "a healthy status")
    except TimeoutError as error:
        raise LabError(f"{error}:\n{node.attempt('hamgr status').stdout}") from None
    click.echo(f"\n{node}# hamgr status\n{status}")


def _healthy_status(node: Node) -> str | None:
    result = node.attempt("hamgr status")
    return result.stdout if result.returncode == 0 else None


def _show(node: Node, command: str, *, may_fail: bool = False) -> str:
    """Run a command, and print its output as it appears. Return that output. Raises LabError."""
    click.echo(f"\n{node}# {' '.join(command.split())}")
    argv, output = node.command("sh", "-c", f"{command} 2>&1"), ""
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as run:
        for line in run.stdout or ():
            click.echo(line, nl=False)
            output += line
    click.echo()
    if run.returncode and not may_fail:
        raise LabError(f"`{command}` exited with status {run.returncode} on {node}")
    return output


if __name__ == "__main__":
    main()
