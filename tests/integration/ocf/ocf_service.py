"""A test harness that runs the OCF driver with a single service."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from hamgr.drivers.ocf.agent import OCF_ROOT, OcfService, OcfSettings, ResourceAgent
from hamgr.drivers.ocf.driver import OcfDriver
from hamgr.drivers.settings import Monitor, ServiceConfig, ServiceKey
from hamgr.drivers.supervisor.manager import forward_attribute_changes
from hamgr.model.effects import RunService
from hamgr.model.events import (
    AttributeChanged,
    AttributeDampened,
    Event,
    ServiceAnswered,
    ServiceScored,
)
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import SECOND, ObservedState, ServiceAction
from hamgr.options.values import TimeSpan
from tests.support.attributes import LocalAttributes
from tests.support.drivers import driver_context
from tests.support.netns import EVENT_TIMEOUT_S

LONG = 60 * SECOND
GROUP, SERVICE, NODE = "crm", "app", "n1"
INSTANCE = f"{GROUP}-{SERVICE}"
PROMOTABLE = ResourceAgent(name="ocf:test:thing", promotable=True, notify=True)


def ocf_service(key: ServiceKey, agent: ResourceAgent) -> OcfService:
    """Return the configuration of a service that uses this resource agent."""
    settings = OcfSettings(
        agent=agent.name,
        parameters=dict(agent.parameters),
        notify=agent.notify,
        check_level=agent.check_level,
    )
    return ServiceConfig(
        group=key[0],
        name=key[1],
        driver="ocf",
        settings=settings,
        promotable=agent.promotable,
        clone=agent.clone,
        monitor=Monitor(interval=TimeSpan(agent.interval)),
    )


class Service:
    """The driver with one service, and the events that it has posted."""

    def __init__(
        self,
        folder: Path,
        agent: ResourceAgent,
        root: Path = OCF_ROOT,
        node: str = NODE,
        attributes: LocalAttributes | None = None,
    ) -> None:
        self.attributes = attributes or LocalAttributes()
        self.answers: asyncio.Queue[ServiceAnswered] = asyncio.Queue()
        self.scores: list[ServiceScored] = []
        self.commands = folder / "ocf" / "bin"
        self._topology: Callable[[], ClusterTopology] = lambda: single_node_topology(node)
        context = driver_context(
            self._posted,
            cluster="test",
            node=node,
            attributes=self.attributes,
            topology=lambda: self._topology(),  # noqa: PLW0108 (rebound by set_topology)
            state_dir=folder / "ocf",
        )
        self.driver = OcfDriver(context, root=root)
        self.configure({(GROUP, SERVICE): agent})
        forward_attribute_changes(node, self.attributes, self._posted)
        self._runs = 0
        self.changed: list[AttributeChanged] = []

    def configure(self, agents: Mapping[ServiceKey, ResourceAgent]) -> None:
        """Replace the driver's services."""
        self.driver.configure([ocf_service(key, agent) for key, agent in agents.items()])

    def set_topology(self, topology: Callable[[], ClusterTopology]) -> None:
        """Set the driver's view of the cluster."""
        self._topology = topology

    def start(self, action: str, timeout: int = LONG, active: bool = True) -> int:
        """Start an action and return its run number."""
        self._runs += 1
        self.driver.run(
            RunService(
                run=self._runs,
                group=GROUP,
                service=SERVICE,
                action=ServiceAction(action),
                epoch=42,
                timeout=timeout,
                active=active,
            )
        )
        return self._runs

    async def answer(self) -> ServiceAnswered:
        """Wait for the next action result."""
        return await asyncio.wait_for(self.answers.get(), EVENT_TIMEOUT_S)

    async def run(self, action: str, within: int = LONG, active: bool = True) -> ServiceAnswered:
        """Run an action and return its result."""
        self.start(action, within, active)
        return await self.answer()

    async def found(self, action: str = "probe", active: bool = True) -> tuple[bool, ObservedState]:
        """Run a probe or monitor. Return whether it succeeded, and the observed state."""
        result = await self.run(action, active=active)
        return result.ok, result.found

    async def shim(self, *argv: str, instance: str = INSTANCE) -> tuple[int, str, str]:
        """Run an emulated command. Return its exit status, stdout and stderr."""
        process = await asyncio.create_subprocess_exec(
            self.commands / argv[0],
            *argv[1:],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={
                "HAMGR_SHIM_SOCKET": str(self.commands.parent / "shims.sock"),
                "OCF_RESOURCE_INSTANCE": instance,
            },
        )
        out, err = await asyncio.wait_for(process.communicate(), EVENT_TIMEOUT_S)
        assert process.returncode is not None
        return process.returncode, out.decode(), err.decode()

    def _posted(self, event: Event) -> None:
        if isinstance(event, ServiceScored):
            self.scores.append(event)
        elif isinstance(event, AttributeChanged):
            self.changed.append(event)
        elif not isinstance(event, AttributeDampened):  # Only the engine uses the delay.
            assert isinstance(event, ServiceAnswered), event
            self.answers.put_nowait(event)


@asynccontextmanager
async def service(
    folder: Path,
    agent: ResourceAgent,
    root: Path = OCF_ROOT,
    node: str = NODE,
    attributes: LocalAttributes | None = None,
) -> AsyncIterator[Service]:
    """Run the driver with one service for the duration of the context."""
    harness = Service(folder, agent, root, node, attributes)
    try:
        await harness.driver.start()
        yield harness
    finally:
        await harness.driver.close()


def serve(
    folder: Path,
    agent: ResourceAgent,
    scenario: Callable[[Service], Awaitable[None]],
    root: Path = OCF_ROOT,
) -> None:
    """Run an asynchronous scenario against one service."""

    async def main() -> None:
        async with service(folder, agent, root) as harness:
            await scenario(harness)

    asyncio.run(main())


def write_agent(folder: Path, script: str, name: str = "thing") -> Path:
    """Write a resource agent ocf:test:NAME as a shell script; return its OCF_ROOT."""
    path = folder / "root" / "resource.d" / "test" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return folder / "root"
