"""Runs one balancer through its real driver and worker, with a cluster state that the test sets."""

import asyncio
import itertools
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Coroutine, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar

from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.drivers import registry
from hamgr.drivers.balancer.driver import HANDLER
from hamgr.drivers.units.definition import Unit
from hamgr.drivers.units.driver import UnitDriver
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered
from hamgr.model.topology import ClusterTopology, Instance
from hamgr.model.types import SECOND, ServiceAction
from hamgr.ports import BackendStatus, ServiceDetails
from tests.integration.balancers import backend, client
from tests.integration.field.support import wait_until
from tests.support.drivers import driver_context

T = TypeVar("T")
NODES = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
CONFIG = """
[cluster]
name = "test"
zookeeper = ["127.0.0.1:2181"]
key_file = "/etc/hamgr/cluster.key"
[web]
probe_listen = "0.0.0.0:7412"
[node]
n1.addresses = ["127.0.0.11"]
n2.addresses = ["127.0.0.12"]
n3.addresses = ["127.0.0.13"]
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"
service = [{ name = "server", start = "/bin/true", stop = "/bin/true" }]
[group.db]
nodes = ["n1", "n2", "n3"]
service = [{ name = "server", start = "/bin/true", stop = "/bin/true" }]
[group.lb]
nodes = ["n1", "n2"]
[[group.lb.service]]
"""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def process(argv: list[str]) -> Iterator["subprocess.Popen[bytes]"]:
    # With a session of its own, a process gets the same share of the CPU as a daemon (sched(7)).
    with subprocess.Popen(argv, start_new_session=True) as child:
        try:
            yield child
        finally:
            child.terminate()


@contextmanager
def running_backends(delays_ms: Mapping[str, float]) -> Iterator[int]:
    """Run a server on the address of each named node, and yield their port."""
    port = free_port()
    with ExitStack() as stack:
        for name, delay in delays_ms.items():
            stack.enter_context(process(backend.command("serve", NODES[name], port, name, delay)))
        targets = [f"{NODES[name]}:{port}" for name in delays_ms]
        wait_until(lambda: not any(client.request(t).error for t in targets), "the backends answer")
        yield port


class Balancer:
    """The driver on n1, in an event loop of its own. `up` describes the groups `app` and `db`."""

    def __init__(
        self, driver: str, directory: Path, loop: asyncio.AbstractEventLoop, service: str
    ) -> None:
        self._key = ("lb", service)
        self.directory, self._name, self._loop = directory, driver, loop
        self.up: dict[str, bool] | None = dict.fromkeys(NODES, True)
        """Whether the group is up on each reachable node. None means that the status is missing."""
        self.epoch = 0
        self.maintenance: tuple[str, ...] = ()
        self._answers: dict[int, Future[ServiceAnswered]] = {}
        self._numbers = itertools.count(1)
        context = driver_context(self._post, topology=self._topology, state_dir=directory)
        self.driver = registry.load(driver)(context)

    def configure(self, keys: str) -> None:
        """Use these keys of the service table, which must be valid."""
        result = parse(f'{CONFIG}name = "{self._key[1]}"\ndriver = "{self._name}"\n{keys}')
        assert result.config is not None, result.errors
        services = [each for each in service_configs(result.config) if each.key == self._key]
        self._loop.call_soon_threadsafe(self.driver.configure, services)
        self.service = services[0]
        self.call(self.driver.context.secrets.load(services))
        self.call(self.driver.start())

    def start(self, keys: str) -> None:
        self.configure(keys)
        answer = self.act("start")
        assert answer.ok, answer.reason

    def act(self, action: str, timeout_s: int = 90) -> ServiceAnswered:
        number = next(self._numbers)
        answer = self._answers[number] = Future()
        effect = RunService(
            run=number,
            group=self._key[0],
            service=self._key[1],
            action=ServiceAction(action),
            epoch=1,
            timeout=timeout_s * SECOND,
        )
        self._loop.call_soon_threadsafe(self.driver.run, effect)
        return answer.result()

    def restart_agent(self) -> None:
        """Replace the driver and its worker. The caller configures the new one."""
        self.call(self.driver.close())
        self.driver = type(self.driver)(self.driver.context)

    def kill_worker(self, number: int = signal.SIGKILL, handler: str = HANDLER) -> None:
        def descendants(pid: int) -> Iterator[int]:
            for file in Path(f"/proc/{pid}/task").glob("*/children"):
                for child in map(int, file.read_text().split()):
                    yield child
                    yield from descendants(child)

        worker = next(
            pid
            for pid in descendants(os.getpid())
            if handler in Path(f"/proc/{pid}/cmdline").read_text()
        )
        os.kill(worker, number)

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    @property
    def unit(self) -> Unit:
        assert isinstance(self.driver, UnitDriver)
        unit = self.driver.unit(self.driver.services[self._key])
        assert unit is not None
        return unit

    @property
    def details(self) -> ServiceDetails:
        return self.driver.details.get(self._key, ServiceDetails())

    @property
    def backends(self) -> dict[str, BackendStatus]:
        return {row.name: row for row in self.details.backends}

    def wait_states(self, **wanted: str) -> None:
        def states() -> dict[str, str]:
            return {name: row.state for name, row in self.backends.items()}

        try:
            wait_until(lambda: wanted.items() <= states().items(), str(wanted))
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.details}") from None

    def _post(self, event: Event) -> None:
        if isinstance(event, ServiceAnswered):
            self._answers.pop(event.run).set_result(event)

    def _topology(self) -> ClusterTopology:
        up = self.up
        instances = tuple(
            Instance(node=node, up=is_up, epoch=self.epoch) for node, is_up in (up or {}).items()
        )
        return ClusterTopology(
            nodes=tuple(NODES),
            online=tuple(NODES),
            quorate=up is not None,
            maintenance=self.maintenance,
            instances=lambda group: instances,
        )


@contextmanager
def running_balancer(driver: str, service: str = "app") -> Iterator[Balancer]:
    """Yield a balancer that is not configured yet, and stop it afterwards.

    A proxy needs `attached_systemd`, and a `service` name that no other running proxy has.
    """
    directory = Path(tempfile.mkdtemp(prefix="hamgr-lb-"))  # A socket needs a short path.
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    balancer = Balancer(driver, directory, loop, service)
    try:
        yield balancer
    finally:
        balancer.act("stop")
        balancer.call(balancer.driver.close())
        loop.call_soon_threadsafe(balancer.driver.context.secrets.close)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        shutil.rmtree(directory)
