"""The running machine: which node it is, whether it can be one, and its systemd units.

The functions raise ProvisionError.
"""

import errno
import os
import pwd
import socket
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hamgr import programs, systemctl
from hamgr.adapters.net.source_address import source_address
from hamgr.adapters.zookeeper_commands import query
from hamgr.admin.provision import zookeeper
from hamgr.admin.provision.files import CONFIG, ProvisionError
from hamgr.config.apps.application import UNIT as APPS_UNIT
from hamgr.config.load import IdentityError, host_names, identify_node, local_node_addresses
from hamgr.config.schema import Config
from hamgr.files import sync_tree
from hamgr.model.types import SECOND, NodeName
from hamgr.options.secrets import SecretFileError, client_context
from hamgr.options.values import ZooKeeperAddress
from hamgr.waiting import wait_until

AGENT_UNITS = ("hamgr-deadman.socket", "hamgr.service")
_WEB_UNIT = "hamgr-web.service"
_UNIT_DIRECTORY = Path("/etc/systemd/system")
_RESTART_TIMEOUT_MIN_S = 120.0
_DISTANT_ADDRESSES = ("198.51.100.1", "2001:db8::1")
"""Reserved for documentation (RFC 5737 and 3849), so only a default route leads to them."""


def local_node(config: Config, wanted: str | None) -> NodeName:
    """Return `wanted`, or else the node that has this machine's host name or address."""
    try:
        return identify_node(config, wanted, host_names(), local_node_addresses(config))
    except IdentityError as error:
        if wanted:
            raise ProvisionError(str(error)) from None
        nodes = ", ".join(f"{name}={node.addresses[0]}" for name, node in config.node.items())
        raise ProvisionError(
            f"neither the host name {host_names()[0]} nor the addresses of this machine identify "
            f"one node ({nodes})",
            "run this command on a node, or name the node with --as",
        ) from None


def main_address() -> str:
    """Return the source address of the default route, or else the machine's only address."""
    for distant in _DISTANT_ADDRESSES:
        with suppress(OSError):  # The kernel may lack IPv6.
            if address := source_address(distant):
                return address
    addresses = programs.attempt(("hostname", "-I"), limit_s=systemctl.REQUEST_S).stdout.split()
    if len(addresses) != 1:
        raise ProvisionError(
            f"this machine has no default route and {len(addresses)} addresses",
            "choose one with `hamgr init --node NAME=ADDRESS`, and repeat this command",
        )
    return addresses[0]


def is_virtual_machine() -> bool:
    """Return whether systemd detects a hypervisor."""
    command = ("systemd-detect-virt", "--quiet", "--vm")
    return programs.attempt(command, limit_s=systemctl.REQUEST_S).ok


def monitoring_units(config: Config, node: NodeName) -> tuple[str, ...]:
    """Return the unit that keeps the event log and sends alerts, if the node can run it."""
    unit = _WEB_UNIT
    directories = (_UNIT_DIRECTORY, Path("/usr/lib/systemd/system"))
    # A masked unit is a link to /dev/null, and `systemctl enable` fails for it.
    file = next((each / unit for each in directories if (each / unit).exists()), None)
    is_installed = find_spec("litestar") and file and file.is_file()
    return (unit,) if is_installed and not config.node[node].witness else ()


def units(config: Config, node: NodeName) -> tuple[str, ...]:
    """Return the units that a node runs, in the order in which they start."""
    return (*([zookeeper.UNIT] if zookeeper.server_id(config, node) else []), *AGENT_UNITS)


def check(config: Config, node: NodeName) -> None:
    """Verify that the node's units can start on this machine."""
    if os.geteuid() != 0:
        raise ProvisionError("only root can start the units", "run this command as root")
    if not Path("/run/systemd/system").is_dir():
        raise ProvisionError("systemd is not running", "use --no-start to write only the files")
    check_addresses(config, node)
    if (other := local_node(config, None)) != node:
        raise ProvisionError(
            f"the agent would run as {other}, because that is this machine's host name",
            f"change the host name to {node}",
        )
    for unit in units(config, node):
        if _systemctl("show", "--value", "--property=LoadState", unit) != "loaded":
            raise ProvisionError(
                f"{unit} is not installed, or is masked", "see docs/how-to/install.md"
            )
    if number := zookeeper.server_id(config, node):
        _check_server(config.cluster.servers[number])


def check_addresses(config: Config, node: NodeName) -> None:
    """Verify that this machine has all addresses of the node."""
    local = local_node_addresses(config)
    for address in config.node[node].addresses:
        if address not in local:
            raise ProvisionError(
                f"this machine does not have {address}, the address of node {node}",
                "correct the address, or configure the network first",
            )


def _check_server(server: ZooKeeperAddress) -> None:
    needed = [Path("/usr/bin/java"), *(zookeeper.JAR_DIRECTORY / jar for jar in zookeeper.JARS)]
    if missing := [str(path) for path in needed if not path.exists()]:
        raise ProvisionError(
            f"ZooKeeper cannot run without {', '.join(missing)}",
            "run `apt-get install default-jre-headless libzookeeper-java libslf4j-java`",
        )
    if is_active(zookeeper.UNIT):
        return
    for port in (server.port, zookeeper.QUORUM_PORT, zookeeper.ELECTION_PORT):
        family = socket.AF_INET6 if ":" in server.host else socket.AF_INET
        try:
            socket.create_server((server.host, port), family=family).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise ProvisionError(
                    f"another program uses TCP port {port}, which ZooKeeper needs",
                    "stop it, or use it as an existing ensemble with `hamgr init --zookeeper`",
                ) from None


def is_active(unit: str) -> bool:
    """Return whether a unit is running."""
    return _systemctl("show", "--value", "--property=ActiveState", unit) == "active"


def is_in_use(unit: str) -> bool:
    """Return whether a unit is enabled, running or about to start."""
    values = _systemctl("show", "--value", "--property=UnitFileState,ActiveState,Job", unit).split()
    return any(each in ("enabled", "active", "activating") or each.isdigit() for each in values)


def unit_user_id(unit: str) -> int:
    """Return the ID of a unit's User=, or 0 if the user database does not have it."""
    user = _systemctl("show", "--value", "--property=User", unit)
    try:
        return int(user) if user.isdigit() else pwd.getpwnam(user).pw_uid
    except KeyError:
        return 0


def start(names: Sequence[str]) -> None:
    """Enable and start units. Those that are running are not restarted."""
    _systemctl("enable", *names)
    _flush()
    _systemctl("start", *names)


def set_up_applications() -> None:
    """Generate the files of the applications, so that a new agent can start their services."""
    _systemctl("restart", APPS_UNIT)


def load_filter() -> None:
    """Admit only the configured nodes to the private ports. The status reports a failure."""
    systemctl.attempt("restart", "hamgr-zookeeper-filter.service")


def stop(unit: str) -> None:
    """Stop a unit until it is started again, or the machine boots."""
    _systemctl("stop", unit)


def disable_units() -> None:
    """Stop all units of hamgr, and keep them from starting at boot."""
    deadman, agent = AGENT_UNITS
    # The agent needs ZooKeeper to record the handover, and the deadman until its end.
    stop(agent)
    if _systemctl("show", "--value", "--property=ActiveState", agent) == "failed":
        raise ProvisionError(
            "the agent did not stop cleanly, so services or VIPs may remain",
            "see `journalctl -u "
            "hamgr`, stop them, run `systemctl reset-failed hamgr`, and repeat this command",
        )
    installed = [
        unit
        for unit in (agent, deadman, _WEB_UNIT, zookeeper.UNIT)
        if _systemctl("show", "--value", "--property=LoadState", unit) == "loaded"
    ]
    _systemctl("disable", "--now", *installed)
    _flush()


def _flush() -> None:
    # systemctl does not sync its links, and the operator may just have copied units or secrets.
    for directory in (Path(CONFIG).parent, _UNIT_DIRECTORY):
        try:
            sync_tree(directory)
        except OSError as error:
            raise ProvisionError(
                f"cannot flush {directory} to disk: {error}",
                "correct that, then repeat this command",
            ) from None


def reload_agent() -> None:
    """Make a running agent read its files again."""
    if is_active(AGENT_UNITS[-1]):
        _systemctl("reload", AGENT_UNITS[-1])


def check_restart_is_safe(config: Config, number: int) -> None:
    """Verify that the ensemble keeps its quorum while server `number` restarts.

    A server that is not serving can always restart, which is the way out of an expired certificate.
    """
    servers = config.cluster.zookeeper
    down = [server for server in servers if not _serves(config, server)]
    remaining = len(servers) - len(down) - 1
    if down and config.cluster.servers[number] not in down and remaining <= len(servers) // 2:
        raise ProvisionError(
            f"restarting this node's ZooKeeper server would stop the ensemble, because "
            f"{', '.join(map(str, down))} is not serving",
            "repair that server first, or remove its node",
        )


def restart_server(config: Config, number: int) -> bool:
    """Restart server `number`, and return whether it has rejoined a quorum within the timeout.

    Does not wait if too few of its peers are serving, because they may be waiting for a renewal.
    """
    servers = config.cluster.zookeeper
    had_quorum = any(_serves(config, server) for server in servers)
    _systemctl("restart", zookeeper.UNIT)
    timeout_s = max(_RESTART_TIMEOUT_MIN_S, 10 * config.zookeeper.session_timeout / SECOND)
    own = config.cluster.servers[number]
    return wait_until(lambda: _serves(config, own), timeout_s if had_quorum else 0, 0.5)


def serving(config: Config) -> set[ZooKeeperAddress]:
    """Return the servers that are in a quorum, and answer with the TLS files of `config`."""
    return {server for server in config.cluster.zookeeper if _serves(config, server)}


def _serves(config: Config, server: ZooKeeperAddress) -> bool:
    access = config.zookeeper
    assert access.ca_file is not None, "a managed ensemble uses TLS"
    try:
        context = client_context(access.ca_file, access.cert_file, access.key_file)
        return b"Mode: " in query(context, server, "srvr", access.session_timeout / SECOND)[0]
    except (OSError, SecretFileError):
        return False


def _systemctl(*arguments: str) -> str:
    try:
        return systemctl.run(*arguments).strip()
    except programs.ProgramError as error:
        raise ProvisionError(
            f"{error.cause}\ncorrect the cause, then repeat this command"
        ) from None
