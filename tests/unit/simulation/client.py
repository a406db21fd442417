"""A test client for the ZooKeeper model that records events and can be disconnected."""

import random

from hamgr.model.effects import Op, Write
from hamgr.model.events import Event, RecordRead, WriteAnswered
from hamgr.model.types import Duration, Outcome
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.session import SESSION_TIMEOUT, SimulatedSession
from tests.simulator.hosts.zookeeper import Ensemble, Server


class Client:
    """A node's simulated session. Different seeds give different delays and servers."""

    def __init__(
        self,
        scheduler: Scheduler,
        ensemble: Ensemble,
        name: str = "n1",
        *,
        nodes: tuple[str, ...] = ("n1", "n2", "n3"),
        seed: str = "session",
        timeout: Duration = SESSION_TIMEOUT,
    ) -> None:
        self.events: list[Event] = []
        self.to_server = self.to_client = True
        self.cut_from: list[Server] = []
        """The servers that this client cannot reach."""
        self._numbers = 0
        self.session = SimulatedSession(
            scheduler,
            random.Random(f"{seed}/{name}"),
            ensemble,
            name,
            nodes,
            self._is_open,
            self.events.append,
            lambda action, *args: action(*args),
            timeout,
        )
        self.session.start()

    def _is_open(self, server: Server, to_server: bool) -> bool:
        is_open = self.to_server if to_server else self.to_client
        return is_open and server.up and server not in self.cut_from

    def cut(self, is_cut: bool = True) -> None:
        """Block or restore the client's traffic in both directions."""
        self.to_server = self.to_client = not is_cut

    def write(self, *ops: Op) -> int:
        self._numbers += 1
        self.session.write(Write(write=self._numbers, ops=ops))
        return self._numbers

    def answers(self) -> list[tuple[int, Outcome]]:
        return [
            (event.write, event.outcome)
            for event in self.events
            if isinstance(event, WriteAnswered)
        ]

    def reads(self, path: str) -> list[int]:
        return [
            event.version
            for event in self.events
            if isinstance(event, RecordRead) and event.path == path
        ]
