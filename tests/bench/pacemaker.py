"""Run Debian's Pacemaker and Corosync in the lab, on the same nodes and with the same VIPs.

The VIPs are a group of two ocf:heartbeat:IPaddr2 resources. The IPv4 address, which the client
uses, starts first and stops last. STONITH is disabled and Corosync's traffic is not encrypted, so
the outages are lower bounds for a production cluster. `dc-deadtime` is reduced, which only shortens
the start of the cluster.

The daemons of a node run in mount and UTS namespaces of their own, so they write nothing to the
machine's directories. /var/lib and /var/log are kept in the node's directory and survive a crash.
/run and /dev/shm do not.
"""

import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn
from xml.etree import ElementTree

from hamgr.model.types import Instant
from tests.bench.settings import PACEMAKER_TUNED, Setting
from tests.lab import network
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.node import EXEC, Node
from tests.lab.spec import GROUP, VIP, VIP6, LabError, address

PART = "pacemaker"
_PORT = 5405
_UDP, _PROTOCOL_AT = 17, 9
_READY_WITHIN_S, _COMMAND_WITHIN_S, _STEP_S = 90.0, 15.0, 0.25

_TUNING = ("token_coefficient: 0",), ("knet_ping_interval: 200", "knet_ping_timeout: 1000")
"""Options of the totem section and of its interface. With the knet timers that Corosync derives
from a token of 300 ms, all links fail every few seconds.
"""
_COROSYNC = """totem {{
    version: 2
    cluster_name: bench
    transport: knet
    token: {token_ms:g}
    {totem}
    interface {{
        linknumber: 0
        mcastport: {port}
        {interface}
    }}
}}
system {{
    move_to_root_cgroup: no
}}
logging {{
    to_stderr: yes
    to_syslog: no
    timestamp: hires
}}
quorum {{
    provider: corosync_votequorum
}}
nodelist {{
{nodes}}}
"""
_NODE = """    node {{
        name: {name}
        nodeid: {number}
        ring0_addr: {address}
    }}
"""
_CIB = """<cib validate-with="pacemaker-3.0" admin_epoch="0" epoch="1" num_updates="0">
<configuration>
  <crm_config><cluster_property_set id="cib-bootstrap-options">
    <nvpair id="stonith" name="stonith-enabled" value="false"/>
    <nvpair id="deadtime" name="dc-deadtime" value="5s"/>
  </cluster_property_set></crm_config>
  <nodes/>
  <resources><group id="{group}">{resources}</group></resources>
  <constraints/>
  <rsc_defaults><meta_attributes id="defaults">
    <nvpair id="stickiness" name="resource-stickiness" value="100"/>
  </meta_attributes></rsc_defaults>
</configuration>
<status/>
</cib>
"""
_RESOURCE = """
    <primitive id="{id}" class="ocf" provider="heartbeat" type="IPaddr2">
      <instance_attributes id="{id}-parameters">
        <nvpair id="{id}-ip" name="ip" value="{vip}"/>
        <nvpair id="{id}-prefix" name="cidr_netmask" value="{prefix}"/>
        <nvpair id="{id}-nic" name="nic" value="{interface}"/>
      </instance_attributes>
      <operations><op id="{id}-monitor" name="monitor" interval="10s" timeout="20s"/></operations>
    </primitive>
"""
_BOOT = """set -e
echo "$0" >/proc/sys/kernel/hostname
mount --bind "$1/lib" /var/lib
mount --bind "$1/log" /var/log
mount --bind "$1/etc" /etc/corosync
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/resource-agents
corosync -f &
until corosync-cmapctl -g totem.token >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
PCMK_logfacility=none exec pacemakerd
"""
"""The arguments are the node's name and its directory, which is in /run and so is mounted first."""


def available() -> bool:
    """Return whether Pacemaker and Corosync are installed."""
    return all(shutil.which(program) for program in ("corosync", "pacemakerd", "crm_mon"))


def corosync_configuration(setting: Setting, nodes: tuple[str, ...]) -> str:
    """Return the contents of corosync.conf."""
    totem, interface = _TUNING if setting.system == PACEMAKER_TUNED else ((), ())
    return _COROSYNC.format(
        token_ms=setting.interval_ms,
        totem="\n    ".join(totem),
        port=_PORT,
        interface="\n        ".join(interface),
        nodes="".join(
            _NODE.format(name=name, number=number, address=address(name, 1))
            for number, name in enumerate(nodes, 1)
        ),
    )


def _cib() -> str:
    resources = "".join(
        _RESOURCE.format(id=name, vip=vip, prefix=prefix, interface=network.interface(1))
        for name, vip, prefix in (("vip", VIP, 24), ("vip6", VIP6, 64))
    )
    return _CIB.format(group=GROUP, resources=resources)


class Pacemaker:
    """The Pacemaker and Corosync processes on all nodes of a lab."""

    part = PART

    def __init__(self, setting: Setting, lab: Lab) -> None:
        self.setting = setting
        self.lab = lab
        self._banned: list[str] = []

    def start(self) -> None:
        """Start Corosync and Pacemaker on each node where they are not running."""
        for name, node in self.lab.nodes.items():
            if not _group(node).populated:
                folder = node.directory / PART
                if not folder.exists():
                    self._install(folder)
                command = ["unshare", "--mount", "--uts", "sh", "-c", _BOOT, name, str(folder)]
                _group(node).start(node.namespace, command, node.log(PART))

    def wait_ready(self) -> None:
        """Wait until all nodes are online and the group runs. Raise LabError on timeout."""
        end = time.monotonic() + _READY_WITHIN_S
        while True:
            try:
                self._check_ready()
                return
            except LabError as error:
                if time.monotonic() > end:
                    raise LabError(
                        f"{self.setting}: not ready within {_READY_WITHIN_S:g} s: {error}\n"
                        + "\n".join(node.tail(PART) for node in self.lab.nodes.values())
                    ) from error
            time.sleep(_STEP_S)

    def restore(self) -> None:
        """Remove all faults and bans, restart crashed nodes, and wait until they are online."""
        self.lab.heal()
        while self._banned:
            self._run(self._banned.pop(), "crm_resource", "--clear", "--resource", GROUP)
        self.start()
        self.wait_ready()

    def recorders(self, since: Instant) -> dict[str, list[dict[str, Any]]]:
        """Return {}, because Pacemaker's log has no monotonic timestamps."""
        return {}

    def heartbeat(self, packet: bytes) -> bool:
        """Return whether the packet is Corosync's: the token, a message or a knet ping."""
        port_at = (packet[0] & 15) * 4 + 2
        port = int.from_bytes(packet[port_at : port_at + 2], "big")
        return packet[_PROTOCOL_AT] == _UDP and port == _PORT

    def switch_over(self, holder: str) -> Instant:
        """Ban the group from its holder, as `pcs resource move` does."""
        at = time.monotonic_ns()
        self._banned.append(holder)
        self._run(holder, "crm_resource", "--ban", "--resource", GROUP, "--node", holder)
        return at

    def _unsupported(self, holder: str) -> NoReturn:
        raise LabError("faults of single processes are not measured for Pacemaker")

    stop = kill = freeze = freeze_all = _unsupported

    def _install(self, folder: Path) -> None:
        """Create a node's directories as Debian's packages do, and write its configuration."""
        for path in ("etc", "lib/corosync", "lib/pacemaker/cib", "log/pacemaker"):
            (folder / path).mkdir(parents=True)
        for name in ("pengine", "cores", "blackbox"):
            (folder / "lib/pacemaker" / name).mkdir()
        (folder / "etc/corosync.conf").write_text(
            corosync_configuration(self.setting, self.lab.spec.node_names)
        )
        (folder / "lib/pacemaker/cib/cib.xml").write_text(_cib())
        for owned in (*folder.glob("*/pacemaker"), *folder.glob("*/pacemaker/**/*")):
            shutil.chown(owned, "hacluster", "haclient")

    def _check_ready(self) -> None:
        """Raise LabError with the reason if the cluster is not ready for the next fault."""
        idle = []
        for name in self.lab.nodes:
            state = self._run(name, "crmadmin", "--timeout=2000", f"--status={name}")
            if "S_IDLE" in state:
                idle.append(name)
            elif "S_NOT_DC" not in state:
                raise LabError(state)
        if len(idle) != 1:
            raise LabError(f"{len(idle)} nodes are the designated controller")
        status = ElementTree.fromstring(self._run(idle[0], "crm_mon", "--output-as=xml"))
        online = status.findall("nodes/node[@online='true'][@pending='false']")
        started = status.findall("resources/group/resource[@role='Started'][@failed='false']")
        if len(online) != len(self.lab.nodes) or len(started) != len((VIP, VIP6)):
            raise LabError(f"{len(online)} nodes are online and {len(started)} VIPs are started")

    def _run(self, name: str, *argv: str) -> str:
        """Run a command in the namespaces of a node's daemons. Raises LabError."""
        node = self.lab.nodes[name]
        enter = ["nsenter", f"--target={_daemon(node)}", "--mount", "--uts", "--", *argv]
        try:
            process = subprocess.run(
                node.cgroup.below(EXEC).joined(node.namespace, enter),
                check=False,
                capture_output=True,
                text=True,
                timeout=_COMMAND_WITHIN_S,
            )
        except subprocess.TimeoutExpired as error:
            raise LabError(f"{name}: {argv[0]} timed out") from error
        if process.returncode:
            raise LabError(f"{name}: {' '.join(argv)}: {process.stdout}{process.stderr}")
        return process.stdout


def _group(node: Node) -> Cgroup:
    return node.cgroup.below(PART)


def _daemon(node: Node) -> int:
    """Return the pid of a node's pacemakerd. Raises LabError if it is not running."""
    for pid in sorted(_group(node).pids()):
        with suppress(OSError):  # The process has exited.
            if Path(f"/proc/{pid}/comm").read_text() == "pacemakerd\n":
                return pid
    raise LabError(f"{node.name}: pacemakerd is not running")
