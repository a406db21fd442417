"""Creates a test cluster in network namespaces and injects faults into it.

    with Lab.running(LabSpec(name="x")) as lab, lab.probe() as probe:
        lab.crash(probe.served_by)
        ...

Any process can find a lab by name, through its state file (`spec.LabState`). That file is created
first and removed last.
"""

import fcntl
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from hamgr.adapters.zookeeper_commands import pending_after
from hamgr.drivers.checks.prober import STALL_SAMPLES
from hamgr.model.probes import ZOOKEEPER_INTERVAL_S
from hamgr.model.types import Instant
from tests.lab import (
    cleanup,
    config_text,
    foreground,
    netns,
    network,
    probe,
    readiness,
    vip_history,
    zookeeper,
)
from tests.lab.cgroup import Cgroup
from tests.lab.hook_log import HookRun, hook_runs
from tests.lab.node import AGENT, EXEC, Node
from tests.lab.realtime import realtime_section
from tests.lab.spec import (
    CLIENT,
    VIP,
    Faults,
    LabError,
    LabSpec,
    LabState,
    OwnerProcess,
    directory,
    load,
    namespace,
    save,
)

_SETTLED_WITHIN_S = 30.0
_FORMED_WITHIN_S = 90.0
"""On a busy machine, ZooKeeper's servers answer slowly during their first minute."""
_POLL_INTERVAL_S, _POLL_INTERVAL_MAX_S = 0.02, 1.0
_AT_ONCE_MAX = 7
"""If more agents start at once, their real-time priority leaves ZooKeeper no CPU time to start."""
Progress = Callable[[str], None]


class Lab:
    """A test cluster. Create it with `running` or `up`, or attach to it with `find`."""

    def __init__(self, spec: LabSpec) -> None:
        self.spec = spec
        self.directory = directory(spec.name)
        self.nodes = {name: Node(spec, name) for name in spec.node_names}
        self._numbers = itertools.count(1)

    @classmethod
    def up(
        cls, spec: LabSpec, *, progress: Progress = lambda text: None, owned: bool = False
    ) -> "Lab":
        """Remove abandoned labs, then start a lab and wait until it is ready. Raises LabError.

        If `owned` is true, the lab counts as abandoned once this process has exited.
        """
        if errors := spec.validate():
            raise LabError("; ".join(errors))
        netns.check_privileges()
        with cleanup.registry():
            for name in cleanup.remove_abandoned():
                progress(f"removed the abandoned lab {name}")
            if directory(spec.name).exists():
                raise LabError(
                    f"lab {spec.name} already exists; "
                    f"remove it with `python -m tests.lab down --name {spec.name}`"
                )
            cleanup.register(LabState(spec=spec, owner=OwnerProcess.current()))
            Cgroup.for_lab(spec.name).make()
        lab = cls(spec)
        try:
            lab._create(progress)
        except BaseException:
            lab.down()
            raise
        with lab._locked_state() as state:
            state.ready = True
            state.owner = state.owner if owned else None
        return lab

    @classmethod
    @contextmanager
    def running(cls, spec: LabSpec, progress: Progress = lambda text: None) -> Iterator["Lab"]:
        """Start a lab and remove it at the end of the block."""
        lab = cls.up(spec, progress=progress, owned=True)
        try:
            yield lab
        finally:
            lab.down()

    @classmethod
    def find(cls, name: str) -> "Lab":
        """Return an existing lab. Raises LabError if there is none with this name."""
        state = load(directory(name))
        if state is None:
            raise LabError(
                f"lab {name} does not exist; start it with `python -m tests.lab up --name {name}`"
            )
        return cls(state.spec)

    def down(self) -> None:
        """Remove the lab and all its resources, regardless of its state."""
        with cleanup.registry():
            cleanup.remove(self.spec.name)

    @property
    def faults(self) -> Faults:
        """The currently injected faults."""
        return self._state().faults

    # Processes

    def exec(self, host: str, argv: Sequence[str]) -> int:
        """Run a command on a node or on the client, on this terminal; return its exit status."""
        return foreground.run(self._joined(host, argv), self._environment(host))

    def command_on(self, host: str, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` on a node or on the client."""
        return self._joined(host, argv)

    def output(self, host: str, argv: Sequence[str]) -> str:
        """Run a command on a node or the client and return its output. Raises LabError."""
        process = self._captured(host, argv)
        if process.returncode:
            raise LabError(
                f"{host}: {' '.join(argv)}: exit status {process.returncode}\n"
                f"{process.stdout}{process.stderr}"
            )
        return process.stdout

    def hamgr(self, host: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a `hamgr` command on a node and return the completed process."""
        return self._captured(host, [sys.executable, "-m", "hamgr", *arguments])

    def recorders(self, since: Instant) -> dict[str, list[dict[str, Any]]]:
        """Return the flight recorder entries after `since` by node. See `Node.recorder`."""
        return {name: node.recorder(since) for name, node in self.nodes.items()}

    def probe(self, address: str = VIP, host: str = CLIENT) -> probe.Probe:
        """Start a client on `host` that writes to `address` every millisecond."""
        record = self.directory / f"probe-{os.getpid()}-{next(self._numbers)}"
        return probe.Probe(self._joined(host, probe.command(address, record)), record)

    def watch(self) -> vip_history.AddressWatch:
        """Start recording which nodes have the VIPs."""
        namespaces = {name: node.namespace for name, node in self.nodes.items()}
        return vip_history.AddressWatch(
            self._joined(CLIENT, vip_history.command(self.spec.vips, namespaces))
        )

    # Faults. Each method returns the time of the injection.

    def crash(self, *names: str) -> Instant:
        """Simulate a power failure. Return the time at which links and processes were gone.

        The processes are frozen first. Otherwise a holder could notice the loss of its first link
        and hand over through the second. The steps run at real-time priority, so that even on a
        busy machine the node's addresses are gone before another node takes over.
        """
        with self._locked_state() as state, realtime_section():
            self._check_power(names, state.faults, on=True)
            for name in names:
                power = self._node(name).cgroup
                power.freeze(True)
                power.wait_frozen()
                network.unplug(self.spec, name)
                power.kill()
                power.freeze(False)
            at = time.monotonic_ns()
            for name in names:
                network.remove_links(self.spec, name)
            for name in names:
                self._node(name).cgroup.wait_empty()
            state.faults.off += names
        return at

    def boot(self, *names: str) -> None:
        """Power on the given nodes, or all crashed nodes. Only their disks keep their content."""
        with self._locked_state() as state:
            self._check_power(names, state.faults, on=False)
            names = names or tuple(state.faults.off)
            for name in names:
                state.faults.off.remove(name)
                network.plug_in(self.spec, name)
                self._node(name).reset_volatile_state()
            network.apply(self.spec, state.faults)
            # Under the lock, because a fence command may run concurrently.
            self._start_nodes(*names)

    def kill_agent(self, name: str) -> Instant:
        """Send SIGKILL to a node's agent only."""
        return self._timed(self._node(name).kill_agent)

    def kill_deadman(self, name: str) -> Instant:
        """Send SIGKILL to a node's deadman only."""
        return self._timed(self._node(name).kill_deadman)

    def freeze(self, name: str) -> Instant:
        """Send SIGSTOP to a node's agent. The deadman keeps running."""
        return self._timed(self._node(name).freeze_agent)

    def freeze_all(self, name: str) -> Instant:
        """Freeze a node's agent and deadman together."""
        return self._timed(self._node(name).freeze_all)

    def thaw(self, name: str) -> Instant:
        """Resume a node's agent and deadman."""
        return self._timed(self._node(name).thaw)

    def stop_agent(self, name: str) -> Instant:
        """Shut a node's agent down cleanly and wait until it has exited."""
        return self._timed(self._node(name).stop_agent)

    def start_agent(self, name: str) -> Instant:
        """Start a node's agent and wait until it responds."""

        def start() -> None:
            self._node(name).start_agent()
            self._node(name).wait_agent()

        return self._timed(start)

    def cut(self, name: str, ring: int = 1) -> Instant:
        """Disconnect a node's link on one ring, so that it loses carrier."""
        if ring not in self.spec.rings_of(name):
            raise LabError(f"ring {ring} does not exist; the lab has {self.spec.rings} rings")
        return self._change_faults(lambda faults: faults.cut.append((self._node(name).name, ring)))

    def isolate(self, *names: str) -> Instant:
        """Drop all traffic of some nodes, including ZooKeeper's. Their links keep carrier."""

        def drop_both_directions(faults: Faults) -> None:
            faults.outbound_dropped += [self._node(name).name for name in names]
            faults.inbound_dropped += names

        return self._change_faults(drop_both_directions)

    def drop_inbound(self, name: str) -> Instant:
        """Drop all traffic to a node."""
        return self._change_faults(
            lambda faults: faults.inbound_dropped.append(self._node(name).name)
        )

    def drop_outbound(self, name: str) -> Instant:
        """Drop all traffic from a node."""
        return self._change_faults(
            lambda faults: faults.outbound_dropped.append(self._node(name).name)
        )

    def block(self, source: str, target: str, one_way: bool = False) -> Instant:
        """Drop the traffic between two nodes, or with `one_way` only from source to target."""
        directions = [(self._node(source).name, self._node(target).name)]
        if not one_way:
            directions.append((target, source))
        return self._change_faults(lambda faults: faults.blocked.extend(directions))

    def lose(self, percent: int, *, heartbeats: bool = False) -> Instant:
        """Randomly drop a percentage of the frames between nodes, or of heartbeats only."""
        if not 0 <= percent <= 100:
            raise LabError(f"loss must be between 0 and 100 percent, not {percent}")
        field = "heartbeat_loss" if heartbeats else "loss"
        return self._change_faults(lambda faults: setattr(faults, field, percent))

    def hook(self, name: str, action: str, fault: str, service: str = "") -> Instant:
        """Make a hook action fail or hang on a node, for one service or by default for all."""
        if not (self.spec.hooks or self.spec.custom_groups):
            raise LabError(
                "this lab has no hooks; start a lab with `python -m tests.lab up --hooks`"
            )
        entry = (self._node(name).name, action, fault, service)
        return self._change_faults(lambda faults: faults.hooks.append(entry))

    def heal_hooks(self) -> Instant:
        """Clear the hook faults and keep all other faults."""
        return self._change_faults(lambda faults: faults.hooks.clear())

    def heal_network(self) -> Instant:
        """Undo `isolate`, `block` and the drops in one direction, without waiting for anything."""

        def reconnect(faults: Faults) -> None:
            faults.inbound_dropped, faults.outbound_dropped, faults.blocked = [], [], []

        return self._change_faults(reconnect)

    def zookeeper_down(self, *names: str) -> Instant:
        """Kill ZooKeeper servers, all if none is named."""
        at = time.monotonic_ns()
        for name in names or self.spec.servers:
            self._node(name).kill_zookeeper()
        return at

    def zookeeper_up(self, *names: str) -> None:
        """Start the named ZooKeeper servers (default: all) and wait until they accept clients."""
        for name in names or self.spec.servers:
            self._node(name).start_zookeeper()
        for name in names or self.spec.servers:
            self._node(name).wait_zookeeper()

    def hook_runs(self) -> list[HookRun]:
        """Return the hook runs of all nodes in order of their start."""
        return hook_runs(self.directory)

    def zookeeper_leader(self) -> str:
        """Return the node that runs the ZooKeeper leader, or "" if there is none."""
        return next(
            (name for name in self.spec.servers if zookeeper.mode(self.spec, name) == "leader"), ""
        )

    def heal(self) -> None:
        """Undo all faults, restart stopped processes, and wait until the cluster has settled."""
        with self._locked_state() as state:
            state.faults = Faults(off=state.faults.off)
            network.apply(self.spec, state.faults)
        for node in self.nodes.values():
            node.thaw()
        self.boot()
        self._start_nodes(*self.nodes)
        self._wait_up()

    def wait_settled(self, within_s: float = _SETTLED_WITHIN_S) -> None:
        """Wait until all nodes are online and every group has a holder and a successor."""
        self._wait(lambda: not self._unsettled(), within_s, self._unsettled)

    def wait_status(
        self,
        predicate: Callable[[dict[str, Any]], bool],
        failure: str,
        within_s: float = _SETTLED_WITHIN_S,
    ) -> None:
        """Wait until every responding agent's snapshot satisfies `predicate`.

        On timeout, raises LabError with the text "agents " followed by `failure`.
        """

        def condition() -> bool:
            statuses = (node.status() for node in self.nodes.values())
            return all(
                status["snapshot"] is not None and predicate(status["snapshot"])
                for status in statuses
                if status is not None
            )

        self._wait(condition, within_s, lambda: f"agents {failure}")

    # Internals

    def _create(self, progress: Progress) -> None:
        progress(
            f"starting lab {self.spec.name}: {self.spec.nodes} nodes, {self.spec.rings} networks"
        )
        network.build(self.spec)
        config_text.write(self.spec, self.directory)
        for node in self.nodes.values():
            node.prepare()
        if self.spec.agents and len(self.spec.members) > _AT_ONCE_MAX:
            self._start_in_turn()
        self._start_nodes(*self.nodes)
        self._wait_up(progress)

    def _start_in_turn(self) -> None:
        """Start ZooKeeper, and then one agent after the other."""
        self.zookeeper_up()
        for name in self.spec.members:
            self._start_nodes(name)
            self._node(name).wait_agent()

    def _start_nodes(self, *names: str) -> None:
        for name in names:
            self._node(name).start_machine()
        for name in names:
            self._node(name).start_services()

    def _wait_up(self, progress: Progress = lambda text: None) -> None:
        for name in self.spec.servers:
            self._node(name).wait_zookeeper()
        if self.spec.agents:
            progress("ZooKeeper is up; waiting for the cluster to form")
            for name in self.spec.members:
                self._node(name).wait_agent()
            self.wait_settled(_FORMED_WITHIN_S)

    @staticmethod
    def _timed(action: Callable[[], None]) -> Instant:
        at = time.monotonic_ns()
        action()
        return at

    def _change_faults(self, change: Callable[[Faults], None]) -> Instant:
        with self._locked_state() as state:
            change(state.faults)
            at = time.monotonic_ns()
            network.apply(self.spec, state.faults)
        return at

    def _wait(
        self, condition: Callable[[], bool], within_s: float, reason: Callable[[], str]
    ) -> None:
        deadline = time.monotonic() + within_s
        pending: dict[str, list[str]] = {name: [] for name in self.spec.servers}
        sample_at = time.monotonic() + ZOOKEEPER_INTERVAL_S
        while True:
            began = time.monotonic()
            if condition():
                return
            if began > sample_at:
                deadline += within_s * self._restart_stalled(pending)
                sample_at = time.monotonic() + ZOOKEEPER_INTERVAL_S
            if time.monotonic() > deadline:
                tails = "\n".join(node.tail(AGENT) for node in self.nodes.values())
                raise LabError(
                    f"lab {self.spec.name}: timed out after {within_s:g} s: {reason()}\n{tails}"
                )
            # The status of a large cluster is expensive, and the agents need time for their work.
            pause_s = min(4 * (time.monotonic() - began), _POLL_INTERVAL_MAX_S)
            time.sleep(max(_POLL_INTERVAL_S, pause_s))

    def _restart_stalled(self, pending: dict[str, list[str]]) -> bool:
        """Restart a ZooKeeper server that completes no request, and return whether there was one.

        An installed agent does this through systemd, which does not run the servers of a lab.
        `pending` has the samples so far. A restarted server is removed from it.
        """
        for name in {*pending} - {*self.faults.off}:
            last = pending_after(zookeeper.server_status(self.spec, name))
            pending[name].append(last)
            if last and pending[name][-STALL_SAMPLES:] == [last] * STALL_SAMPLES:
                del pending[name]
                self.zookeeper_down(name)
                self.zookeeper_up(name)
                return True
        return False

    def _unsettled(self) -> str:
        """Return the reason why the cluster has not settled, or "" if it has."""
        return readiness.obstacle(
            {name: self._node(name).status() for name in self.spec.members},
            self.spec.group_names,
            self.spec.clones,
        )

    def _check_power(self, names: Sequence[str], faults: Faults, on: bool) -> None:
        for name in names:
            if (self._node(name).name not in faults.off) is not on:
                raise LabError(f"{name} is already powered {'off' if on else 'on'}")

    def _node(self, name: str) -> Node:
        if name not in self.nodes:
            raise LabError(f"unknown node {name}; the nodes are {', '.join(self.nodes)}")
        return self.nodes[name]

    def _captured(self, host: str, argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self._joined(host, argv),
            check=False,
            capture_output=True,
            text=True,
            env=self._environment(host),
        )

    def _environment(self, host: str) -> dict[str, str]:
        """Return the environment for a command on `host`, with this hamgr first in PATH."""
        node_variables = {} if host == CLIENT else self._node(host).environment()
        path = f"{os.path.dirname(sys.executable)}:{os.environ.get('PATH', os.defpath)}"
        return {**os.environ, "PATH": path, **node_variables}

    def _joined(self, host: str, argv: Sequence[str]) -> list[str]:
        if host != CLIENT:
            return self._node(host).joined(argv)
        group = Cgroup.for_lab(self.spec.name).below(CLIENT, EXEC)
        return group.joined(namespace(self.spec.name, CLIENT), argv)

    def _state(self) -> LabState:
        state = load(self.directory)
        if state is None:
            raise LabError(f"lab {self.spec.name} no longer exists")
        return state

    @contextmanager
    def _locked_state(self) -> Iterator[LabState]:
        """Lock the lab's state, yield it for modification, and save it."""
        self._state()
        descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            state = self._state()
            yield state
            save(self.directory, state)
        finally:
            os.close(descriptor)
