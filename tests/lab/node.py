"""Starts, stops and inspects the processes of one lab node."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from uuid import uuid4

from hamgr.model.types import Instant
from tests.lab import (
    config_text,
    control,
    hook,
    node_container,
    recorder_reader,
    responder,
    user_groups,
    zookeeper,
)
from tests.lab.cgroup import Cgroup
from tests.lab.private_paths import PrivatePaths
from tests.lab.programs import module_command
from tests.lab.spec import DISK_ROOT, LabError, LabSpec, directory, namespace

AGENT, ZOOKEEPER, RESPONDER, EXEC = "agent", "zookeeper", "responder", "exec"
SYSTEMD = "systemd"
"""The components of a node. Each has its own control group and log file."""
_POLL_INTERVAL_S = 0.01
_STOP_WITHIN_S = 20.0
_ZOOKEEPER_WITHIN_S = 60.0
_AGENT_WITHIN_S = 60.0
_BOOTED_WITHIN_S = 60.0
_LOG_LINES = 25
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BIND_MOUNT_SCRIPT = (
    'while [ "$1" != -- ]; do mount --bind "$1" "$2" || exit 70; shift 2; done; shift; exec "$@"'
)


class Node:
    """One node of a lab."""

    def __init__(self, spec: LabSpec, name: str) -> None:
        self.spec = spec
        self.name = name
        self.directory = directory(spec.name) / name
        self.namespace = namespace(spec.name, name)
        self.cgroup = Cgroup.for_lab(spec.name).below(name)
        self.private = PrivatePaths(spec, name)
        self._systemd = node_container.NodeSystemd(spec, name) if spec.systemd else None
        self._booting = False
        self._boot = self.directory / "boot_id"
        """Mounted over the kernel's boot_id (random(4)), and regenerated at each boot."""

    @property
    def run_dir(self) -> Path:
        """The agent's run directory."""
        return self.directory / "run"

    @property
    def state_dir(self) -> Path:
        """The agent's state directory, which survives a crash. A durable lab has it on a disk."""
        if self.spec.durable:
            return DISK_ROOT / self.spec.name / f"{self.name}-state"
        return self.directory / "state"

    @property
    def web_state_dir(self) -> Path:
        """The state directory of `hamgr web`."""
        return self.directory / "web"

    @property
    def local_dir(self) -> Path:
        """The node-local directory behind {here}, which is emptied at boot."""
        return self.directory / hook.HERE

    @property
    def configuration(self) -> Path:
        """The configuration file, the same on all nodes."""
        return directory(self.spec.name) / config_text.FILE

    def log(self, component: str) -> Path:
        """Return the path of a component's log file."""
        return self.directory / f"{component}.log"

    def prepare(self) -> None:
        """Create the node's directories and files."""
        for folder in (self.run_dir, self.state_dir, self.local_dir):
            folder.mkdir(mode=0o700, parents=True)
        self.run_dir.chmod(0o711)  # As in hamgr.service: servers read their files below it.
        self._boot.write_text(f"{uuid4()}\n")
        self.private.prepare()
        if self.name in self.spec.servers:
            zookeeper.write_configuration(self.spec, self.name, self.directory / ZOOKEEPER)
        if self._systemd is not None:
            self._systemd.prepare()

    def start_machine(self) -> None:
        """Start systemd and ZooKeeper, which are slow to start, unless they are running."""
        group = self.cgroup.below(SYSTEMD)
        self._booting = self._systemd is not None and not group.populated
        if self._systemd is not None and self._booting:
            group.remove()  # Remove the child groups of the previous boot.
            shared = {self.run_dir: self.run_dir, **self.private.bind_mounts}
            self._start(SYSTEMD, self._systemd.command(self.local_dir, shared))
        self.start_zookeeper()

    def start_services(self) -> None:
        """Wait for systemd, then start the agent and the responder. Raises LabError."""
        if self._systemd is not None and self._booting:
            systemd = self._systemd
            self.wait(lambda: systemd.is_listening, _BOOTED_WITHIN_S, "did not boot", SYSTEMD)
            subprocess.run(
                self.joined(["systemctl", "is-system-running", "--wait"]),
                stdout=subprocess.DEVNULL,
                check=False,
                env={**os.environ, **node_container.SYSTEMCTL_ENVIRONMENT},
            )
        if self.spec.agents and self.name in self.spec.members:
            self.start_agent()
        self.start_responder()

    def start_responder(self) -> None:
        """Start the service behind the VIP."""
        self._start(
            RESPONDER,
            [*module_command(responder.__name__), self.name, str(self.directory / "ledger")],
        )

    def start_zookeeper(self) -> None:
        """Start this node's ZooKeeper server, unless it has none or it is running."""
        if self.name in self.spec.servers:
            self._start(ZOOKEEPER, zookeeper.command(self.spec, self.directory / ZOOKEEPER))

    def start_agent(self) -> None:
        """Start the agent unless it is running. The deadman of a killed agent may still run."""
        group = self.cgroup.below(AGENT)
        if not group.runs or self.agent_pid() is None:
            variables = node_container.SYSTEMCTL_ENVIRONMENT.items() if self.spec.systemd else ()
            prefix = ["env", *map("=".join, variables)]  # Its rehearsals run systemctl.
            command = self._with_bind_mounts([*prefix, *self.agent_command()])
            group.start(self.namespace, command, self.log(AGENT))

    def start_web(self) -> None:
        """Start `hamgr web` unless it is running. Its database survives a crash of the node."""
        self.web_state_dir.mkdir(exist_ok=True)
        self._start(
            "web",
            [
                *(sys.executable, "-m", "hamgr", "web", f"--config={self.configuration}"),
                *(f"--run-dir={self.run_dir}", f"--state-dir={self.web_state_dir}"),
            ],
        )

    def joined(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` on this node."""
        return self.cgroup.below(EXEC).joined(self.namespace, self._with_bind_mounts(argv))

    def _with_bind_mounts(self, argv: Sequence[str]) -> list[str]:
        """Wrap a command in a mount namespace that contains the node-local bind mounts."""
        bind_mounts = {
            self._boot: _BOOT_ID,
            **self.private.bind_mounts,
            **(
                {self.local_dir: user_groups.local_dir(directory(self.spec.name))}
                if self.spec.has_local_dir
                else {}
            ),
            **(self._systemd.bind_mounts if self._systemd is not None else {}),
        }
        pairs = [str(path) for pair in bind_mounts.items() for path in pair]
        return [
            "unshare",
            "--mount",
            "--propagation",
            "slave",
            "sh",
            "-c",
            _BIND_MOUNT_SCRIPT,
            "sh",
            *pairs,
            "--",
            *argv,
        ]

    def agent_command(self, *options: str) -> list[str]:
        """Return `hamgr agent` with the files and directories of this node."""
        return [
            sys.executable,
            "-m",
            "hamgr",
            "agent",
            "--node",
            self.name,
            "--config",
            str(self.configuration),
            "--run-dir",
            str(self.run_dir),
            "--state-dir",
            str(self.state_dir),
            *options,
        ]

    def environment(self) -> dict[str, str]:
        """Return the variables that direct commands to this node's agent and systemd."""
        return {
            "HAMGR_RUN_DIR": str(self.run_dir),
            "HAMGR_CONFIG": str(self.configuration),
            "HAMGR_STATE_DIR": str(self.state_dir),
            **(node_container.SYSTEMCTL_ENVIRONMENT if self.spec.systemd else {}),
        }

    def stop_agent(self) -> None:
        """Shut the agent down cleanly and wait until it and its deadman have exited."""
        self._signal_agent(signal.SIGTERM)
        self.wait(lambda: not self._runs(AGENT), _STOP_WITHIN_S, "did not stop", AGENT)

    def kill_agent(self) -> None:
        """Send SIGKILL to the agent only."""
        self._signal_agent(signal.SIGKILL)

    def freeze_agent(self) -> None:
        """Send SIGSTOP to the agent. The deadman keeps running."""
        self._signal_agent(signal.SIGSTOP)

    def freeze_all(self) -> None:
        """Freeze the agent, the deadman and their child processes."""
        self.cgroup.below(AGENT).freeze(True)

    def thaw(self) -> None:
        """Resume the agent and the deadman after `freeze_agent` or `freeze_all`."""
        self.cgroup.below(AGENT).freeze(False)
        if (pid := self.agent_pid()) is not None:
            self.cgroup.below(AGENT).signal(pid, signal.SIGCONT)

    def kill_deadman(self) -> None:
        """Send SIGKILL to the deadman only."""
        self.cgroup.below(AGENT).signal(self._running("deadman"), signal.SIGKILL)

    def kill_zookeeper(self) -> None:
        """Send SIGKILL to this node's ZooKeeper server. Raises LabError if it has none."""
        self._check_server()
        group = self.cgroup.below(ZOOKEEPER)
        group.kill()
        group.wait_empty()

    def recorder(self, since: Instant) -> list[recorder_reader.Entry]:
        """Return the flight recorder entries of the running agent after `since`, oldest first.

        The list is empty if the agent is down, stopped or frozen. Raises LabError if a running
        agent does not respond.
        """
        deadline = time.monotonic() + _AGENT_WITHIN_S
        while (pid := self.agent_pid()) is not None and self._state_of(pid) == "running":
            if (
                entries := recorder_reader.read(pid, self.run_dir, self.state_dir, since)
            ) is not None:
                return entries
            if time.monotonic() > deadline:
                raise LabError(
                    f"{self.name}: the agent did not respond within {_AGENT_WITHIN_S:g} s\n"
                    f"{self.tail(AGENT)}"
                )
            time.sleep(_POLL_INTERVAL_S)
        return []

    def wait_zookeeper(self) -> None:
        """Wait until this node's ZooKeeper server accepts clients. Raises LabError with its log."""
        self._check_server()
        self.wait(
            lambda: zookeeper.mode(self.spec, self.name) != "",
            _ZOOKEEPER_WITHIN_S,
            "did not accept clients",
            ZOOKEEPER,
        )

    def wait_agent(self) -> None:
        """Wait until the agent responds. Raises LabError with its log."""
        self.wait(lambda: self.status() is not None, _AGENT_WITHIN_S, "did not respond", AGENT)

    def agent_pid(self) -> int | None:
        """Return the agent's pid, or None if it is not running."""
        return self._find("hamgr\0agent\0")

    def deadman_pid(self) -> int | None:
        """Return the deadman's pid, or None if it is not running."""
        return self._find("deadman")

    @property
    def agent_state(self) -> str:
        """`running`, `stopped` (by SIGSTOP), `frozen` (by its control group) or `down`."""
        return self._state_of(self.agent_pid())

    @property
    def deadman_state(self) -> str:
        """The state of the deadman, with the same values as `agent_state`."""
        return self._state_of(self.deadman_pid())

    def status(self) -> dict[str, Any] | None:
        """Return the agent's response to a status request, or None if it does not respond."""
        return control.send_request(self.run_dir, {"do": "status"}).get("status")

    def wait(
        self, condition: Callable[[], bool], within_s: float, failure: str, component: str
    ) -> None:
        """Wait for a condition. Raises LabError on timeout or if `component` exits.

        `failure` describes a timeout, as in "did not stop". The error includes the component's log.
        """
        deadline = time.monotonic() + within_s
        while not condition():
            # The condition may be the exit itself.
            if not self._runs(component) and not condition():
                raise LabError(f"{self.name}: {component} has exited\n{self.tail(component)}")
            if time.monotonic() > deadline:
                raise LabError(
                    f"{self.name}: {component} {failure} within {within_s:g} s\n"
                    f"{self.tail(component)}"
                )
            time.sleep(_POLL_INTERVAL_S)

    def tail(self, component: str) -> str:
        """Return the last lines of a component's log."""
        log = self.log(component)
        lines = log.read_text(errors="replace").splitlines() if log.exists() else []
        return "\n".join((f"{log}:", *lines[-_LOG_LINES:]))

    def reset_volatile_state(self) -> None:
        """Thaw the node, empty its volatile directories and change its boot id."""
        self.cgroup.below(AGENT).freeze(False)
        for folder in (self.run_dir, self.local_dir):
            node_container.empty_directory(folder)
        self.private.empty_volatile()
        self._boot.write_text(f"{uuid4()}\n")

    def _check_server(self) -> None:
        if self.name not in self.spec.servers:
            raise LabError(
                f"{self.name} has no ZooKeeper server; "
                f"the servers run on {', '.join(self.spec.servers)}"
            )

    def _state_of(self, pid: int | None) -> str:
        if pid is None:
            return "down"
        if self.cgroup.below(AGENT).frozen:
            return "frozen"
        return "stopped" if _state(pid) == "T" else "running"

    def _start(self, component: str, argv: Sequence[str]) -> None:
        if not self._runs(component):
            self.cgroup.below(component).start(self.namespace, argv, self.log(component))

    def _runs(self, component: str) -> bool:
        """Return whether a component is running. Services that outlive the agent do not count."""
        group = self.cgroup.below(component)
        return group.runs if component == AGENT else group.populated

    def _signal_agent(self, number: signal.Signals) -> None:
        self.cgroup.below(AGENT).signal(self._running("hamgr\0agent\0"), number)

    def _running(self, pattern: str) -> int:
        pid = self._find(pattern)
        if pid is None:
            name = pattern.strip("\0").replace("\0", " ")
            raise LabError(f"{self.name}: {name} is not running\n{self.tail(AGENT)}")
        return pid

    def _find(self, pattern: str) -> int | None:
        """Return the lowest pid in the agent's group whose command line contains `pattern`."""
        pids = (
            pid
            for pid in sorted(self.cgroup.below(AGENT).pids())
            if pattern in _command_line(pid) and _state(pid) not in "ZX"
        )
        return next(pids, None)


def _state(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except (FileNotFoundError, ProcessLookupError):
        return "X"


def _command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""
