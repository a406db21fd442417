"""Runs `hamgr app adopt` on the first node, and injects faults at its cutover."""

import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta

from hamgr.adapters import certificates
from hamgr.adapters.process.procedures import WORKER_MODULE
from tests.integration.app import users
from tests.integration.app.harness import INSTALL_S, SITE_AUTHORITY, App, await_operation
from tests.integration.app.single_servers import HOST, PASSWORD, PEM, SingleServer
from tests.integration.app.users import ERRORS, Browser, Session, Staff
from tests.integration.install.nodes import wait_for
from tests.soak import health

OPERATION = "app adopt"
_OBSERVED_STOP = """[Service]
ExecStop=+/bin/sh -c 'if test -e /run/hold-stop; then sleep 2; fi'
ExecStopPost=+/bin/sh -c 'touch /run/stopped; while test -e /run/hold-stop; do sleep 0.1; done'
"""
"""While /run/hold-stop exists, the old unit's stop does not finish until hamgr kills the unit.

The pause before the stop lets users upload files that only the last pass of the copy can find.
"""


class Adoption:
    """A single server on the first node of a cluster, which is to become `app`."""

    def __init__(self, app: App, old: SingleServer) -> None:
        self._app = app
        self._old = old
        self._site = app.cluster.site
        self._node = self._site.nodes[0]

    def start_single_server(self) -> None:
        """Install and start the old installation, unless a kept site has it."""
        node = self._node
        unit = self._old.unit
        self._app.password = PASSWORD
        if node.read(PEM):
            return
        authority = certificates.authority(certificates.new_key())
        issued = certificates.issue(authority, HOST, [HOST], timedelta(days=300))
        for each in self._site.nodes:
            each.write(SITE_AUTHORITY, authority.certificate)
            each.write(PEM, issued.combined, 0o600)
        self._old.install(node)
        node.write(f"/etc/systemd/system/{unit}.d/observed.conf", _OBSERVED_STOP)
        node.run(f"systemctl enable {unit}; systemctl restart {unit}")
        node.flush()

    def command(self, options: str = "", profile: str = "") -> str:
        """Return the command line, by default with the product's own profile."""
        address = f"--address {self._app.vip}/24" if self._app.vip else ""
        where = f"{address} --hostname {HOST} --certificate {PEM} --accept all"
        return f"hamgr app adopt {profile or self._app.product.profile} --yes {where} {options}"

    def log_in(self) -> Session:
        """Log in at the old server's address, which stays in use. Raises TimeoutError."""
        browser = Browser(self._site.switch, self._node.address, HOST, self._app.authority())
        self._app.cluster.cleanup.callback(browser.close)

        def attempt() -> Session | None:
            with suppress(*ERRORS):
                return self._app.product.log_in(browser, PASSWORD)
            return None

        return wait_for(attempt, "a login")

    @contextmanager
    def judged(self) -> Iterator[Staff]:
        """Let users work, and require that the block's adoption finishes by itself without loss."""
        with users.working([self.log_in() for _ in range(users.COUNT)]) as staff:
            yield staff
            staff.wait_served()
            await_operation(self._site.nodes[-1], OPERATION)
            self._app.cluster.wait_healthy()
        assert self._node.attempt(f"systemctl is-active {self._old.unit}").returncode
        staff.assert_nothing_lost()

    def kill_at_cutover(self, options: str) -> None:
        """Begin the adoption, and send SIGKILL to the command and to the leader's worker."""
        with self._held_cutover(options):
            self._node.run("kill -KILL $(cat /run/adopt.pid)")
            pattern = re.escape(f" {WORKER_MODULE} ")
            workers = {node: node.processes(pattern) for node in self._site.nodes}
            assert any(workers.values()), "no node runs the operation"
            for node, pids in workers.items():
                node.signal(pids, signal.SIGKILL)

    def cut_power_at_cutover(self, options: str) -> None:
        """Begin the adoption, and keep the old server off until the cluster has noticed that."""
        node = self._node
        observer = self._site.nodes[-1]
        with self._held_cutover(options):
            # The application does not flush its uploads, so any single server would lose the last.
            node.run(f"find {self._old.files} -type f -mmin -1 -exec sync {{}} +")
            node.power_off()
        try:
            guard = node.file(f"/etc/systemd/system/{self._old.unit}.d/hamgr-replaced.conf")
            assert guard.exists(), "the old installation would start at the next boot"
            wait_for(lambda: "node_offline" in health.api_problems(observer), "the eviction")
        finally:
            self._site.heal()

    def stopped_at(self) -> float:
        """Return the monotonic time of the old unit's last stop. Raises OSError without one."""
        age_s = time.time() - (self._node.run_directory / "stopped").stat().st_mtime
        return time.monotonic() - age_s

    @contextmanager
    def _held_cutover(self, options: str) -> Iterator[None]:
        """Run the block when the old server has ended, and hamgr still waits for its unit."""
        node = self._node
        hold = node.run_directory / "hold-stop"
        stopped = node.run_directory / "stopped"
        stopped.unlink(missing_ok=True)
        hold.touch()
        script = f"echo $$ >/run/adopt.pid; exec {self.command(options)} 2>&1"
        with ThreadPoolExecutor() as pool:
            command = pool.submit(node.attempt, script, INSTALL_S)
            try:
                wait_for(lambda: stopped.exists() or command.done(), "the cutover", INSTALL_S)
                assert not command.done(), command.result().stdout
                yield
            finally:
                if node.is_on:
                    hold.unlink()
        print(command.result().stdout)  # noqa: T201 - pytest shows this only for a failed test
        assert command.result().returncode, "the command has survived the fault"
