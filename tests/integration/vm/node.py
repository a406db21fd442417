"""Run an agent in a virtual machine, with a ZooKeeper server on the host."""

import contextlib
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.integration.vm.kit import ROOT, BootFiles
from tests.integration.vm.machine import GUEST, HOST, Guest
from tests.support.zookeeper import JAVA, START_S

VIP = "10.0.2.100"
CONFIG = f"""\
[cluster]
name = "solo"
zookeeper = ["{HOST}:{{port}}"]
key_file = "{{folder}}/key"

[heartbeat]
interval = "500ms"      # The emulated CPU is about 20 times slower than the host.

[watchdog]
device = "/dev/watchdog"
timeout = "{{timeout}}s"

[node.n1]
addresses = ["{GUEST}"]
{{extra_config}}

[group.crm]
nodes = ["n1"]
vips = ["{VIP}/24"]
stop_within = "{{stop_within}}s"

[[group.crm.service]]
name = "app"
promote = ["/bin/sh", "-c", "setsid sleep 1000000 & echo $! >/run/app"]
demote = ["/bin/sh", "-c", "test ! -e /run/hang || sleep 1000000; kill $(cat /run/app) || true"]
"""


class Node:
    """The agent of one virtual machine."""

    def __init__(
        self,
        kit: BootFiles,
        folder: Path,
        port: int,
        driver: str,
        timeout_s: int,
        *devices: str,
        extra_config: str = "",
    ) -> None:
        """Boot the VM. `driver` is the watchdog module, and `extra_config` is additional TOML."""
        self.config = folder / "hamgr.toml"
        self.config.write_text(
            CONFIG.format(
                port=port,
                folder=folder,
                timeout=timeout_s,
                stop_within=3 * timeout_s,
                extra_config=extra_config,
            )
        )
        key = folder / "key"
        key.write_text("00" * 32 + "\n")
        key.chmod(0o600)
        self._driver, self._timeout_s, self._began = driver, timeout_s, time.monotonic()
        self.guest = Guest(kit, folder / "vm", *devices)

    def log(self, message: str) -> None:
        """Print a timestamped progress message."""
        sys.stdout.write(f"{time.monotonic() - self._began:6.1f} s  {message}\n")

    def booted(self) -> str:
        """Wait for the next boot, load the watchdog driver and return the boot ID."""
        boot = self.guest.until_booted()
        self.guest.run(
            f"cd {ROOT}; insmod /run/modules/watchdog.ko; insmod /run/modules/{self._driver}.ko"
        )
        self.log(
            f"booted, boot id {boot}, watchdog: "
            + self.guest.run("cat /sys/class/watchdog/watchdog0/identity")
        )
        return boot

    def hamgr(self, *arguments: str) -> str:
        return f"{sys.executable} -m hamgr {' '.join(arguments)}"

    def start(self) -> None:
        """Start the agent and wait until the group is active and the watchdog is armed."""
        self.guest.run(
            "mkdir -p /run/state; rm -f /run/log; setsid "
            + self.hamgr("agent", *self.agent_options, "--state-dir", "/run/state")
            + " >>/run/log 2>&1 & "
            "echo $! >/run/agent"
        )
        # The log appears in the diagnostics of a timeout.
        self.guest.until("grep -q 'active (epoch' /run/log || ! (tail /run/log; sleep 2)")
        self.guest.until(f"ip address show dev eth0 | grep -q {VIP}")
        assert self.state() == "active"
        self.log("the agent is active; " + self.tail())

    @property
    def agent_options(self) -> tuple[str, ...]:
        return "--config", str(self.config), "--node", "n1", "--run-dir", "/run/hamgr"

    def state(self) -> str:
        """Return the watchdog's state from sysfs."""
        return self.guest.run("cat /sys/class/watchdog/watchdog0/state")

    def tail(self) -> str:
        """Return the agent's last log message about the watchdog."""
        return self.guest.run(
            "grep hamgr.watchdog: /run/log | tail -1 | sed 's/.*hamgr.watchdog: //'"
        )

    def signal(self, name: str, *, deadman: bool = False) -> None:
        """Send a signal to the agent. With `deadman`, first send it to the agent's children."""
        children = "$(cat /proc/$(cat /run/agent)/task/*/children)" if deadman else ""
        self.guest.run(f"kill -{name} {children} $(cat /run/agent)")
        self.log(f"SIG{name} to the agent" + " and its children" * deadman)

    def wait_exited(self) -> None:
        """Wait until the agent has exited."""
        self.guest.until("test ! -e /proc/$(cat /run/agent)/fd/0")

    def wait_vip_expired(self) -> None:
        self.guest.until(f"! ip address show dev eth0 | grep -q {VIP}")
        self.log(
            "the VIP has expired, but the service is still running: "
            + self.guest.run("ps -o pid=,args= $(cat /run/app)")
        )

    def assert_no_reset(self, boot: str) -> None:
        """Assert that the VM is not reset within 1.5 times the watchdog timeout."""
        longer = self._timeout_s * 3 // 2
        self.guest.run(f"sleep {longer}")
        assert self.guest.run("cat /proc/sys/kernel/random/boot_id") == boot
        self.log(f"no reset after {longer} s")

    def cleanup(self) -> None:
        """Run `hamgr agent --cleanup`, as ExecStopPost= does under systemd."""
        self.guest.run(
            self.hamgr("agent", "--cleanup", *self.agent_options, "--state-dir", "/run/state")
            + " >>/run/log 2>&1"
        )

    def status(self) -> str:
        """Return the output of `hamgr status`. Ignore its exit status, as one node is degraded."""
        return self.guest.try_run(self.hamgr("status", "--verbose", "--run-dir", "/run/hamgr"))[1]

    def close(self) -> None:
        self.guest.close()


@contextlib.contextmanager
def zookeeper(folder: Path) -> Iterator[tuple[int, "subprocess.Popen[bytes]"]]:
    """Run a ZooKeeper server on the host's loopback interface. Yield its port and process."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = int(probe.getsockname()[1])
    folder.mkdir()
    config = folder / "zoo.cfg"
    config.write_text(
        f"tickTime=500\ndataDir={folder}\nclientPort={port}\nclientPortAddress=127.0.0.1\n"
    )
    with (folder / "log").open("wb") as log:
        server = subprocess.Popen(
            [*JAVA, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(config)],
            stdout=log,
            stderr=log,
        )
    try:
        deadline = time.monotonic() + START_S
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
                break
            assert time.monotonic() < deadline, (folder / "log").read_text()[-2000:]
            time.sleep(0.1)  # ZooKeeper does not signal when it is listening.
        yield port, server
    finally:
        server.kill()
        server.wait()
