"""The configuration of a ZooKeeper server that admits only the cluster's nodes.

The settings are described in the ZooKeeper Administrator's Guide, version 3.8.
"""

import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from hamgr.admin.provision import files
from hamgr.config.schema import Config
from hamgr.model.types import MILLISECOND, Duration, NodeName
from hamgr.options.values import ZooKeeperAddress

CLIENT_PORT = 2281
QUORUM_PORT = 2888
ELECTION_PORT = 3888
USER = "hamgr"
JAR_DIRECTORY = Path("/usr/share/java")
JARS = (
    "zookeeper.jar",
    "slf4j-simple.jar",  # ZooKeeper writes no log without an SLF4J binding.
    # TLS needs these libraries, but the manifest of Debian's zookeeper.jar omits them.
    "netty-codec.jar",
    "netty-resolver.jar",
    "netty-transport-native-unix-common.jar",
)
UNIT = "hamgr-zookeeper.service"
JAVA_PROPERTIES = ("-Dzookeeper.forceSnapshotSync=true", "-Dzookeeper.fips-mode=false")
"""The options of UNIT that docs/developer/zookeeper-versions.md explains.

They are not in zoo.cfg, because an upgrade of the package does not change that file.
"""
DATA_DIRECTORY = "/var/lib/hamgr-zookeeper"
KEY_STORE = f"/run/credentials/{UNIT}/node.pem"
"""Where systemd gives the unprivileged server its copy of the node's key and certificate."""
_TICK_MS = 500
"""The same for every timing. A leader pings twice per tick, so during a change of the timing, a
follower with a much shorter tick would keep leaving it."""


def is_managed(config: Config) -> bool:
    """Return whether the ensemble runs on the nodes, with certificates from the cluster's CA."""
    return config.zookeeper.ca_file == files.CA_CERTIFICATE


def server_id(config: Config, node: NodeName) -> int | None:
    """Return the number of the managed server on a node, or None if it hosts none."""
    addresses = {str(address) for address in config.node[node].addresses}
    numbers = (n for n, server in config.cluster.servers.items() if server.host in addresses)
    return next(numbers, None) if is_managed(config) else None


def new_password() -> str:
    """Return a random password for SASL."""
    return secrets.token_hex(24)


def jaas(user: str, password: str) -> str:
    """Return the JAAS file of a server with one SASL (DIGEST-MD5) user."""
    return (
        "Server {\n"
        "    org.apache.zookeeper.server.auth.DigestLoginModule required\n"
        f'    user_{user}="{password}";\n'
        "};\n"
    )


def security_settings(key_store: str, trust_store: str) -> list[str]:
    """Return the lines of zoo.cfg that require a certificate on every port, and a login."""
    return [
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
        f"ssl.keyStore.location={key_store}",
        f"ssl.trustStore.location={trust_store}",
        "ssl.clientAuth=need",
        "sslQuorum=true",
        f"ssl.quorum.keyStore.location={key_store}",
        f"ssl.quorum.trustStore.location={trust_store}",
        "ssl.quorum.clientAuth=need",
        # The CA signs only for nodes. Comparing addresses would therefore exclude no one, but it
        # would reject a peer whose source address is a VIP, and make elections depend on DNS.
        "ssl.quorum.hostnameVerification=false",
        "authProvider.sasl=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "enforce.auth.enabled=true",
        "enforce.auth.schemes=sasl",
        "admin.enableServer=false",
    ]


def weak_settings(zoo_cfg: str) -> list[str]:
    """Return the keys of a managed server's zoo.cfg that admit more than `hamgr init` does."""
    found = _properties(zoo_cfg.splitlines())
    required = _properties(security_settings(KEY_STORE, files.CA_CERTIFICATE))
    del required["ssl.quorum.hostnameVerification"]  # Enabling it does no harm.
    plain = ("clientPort", "portUnification", "client.portUnification", "skipACL")
    return [
        *(key for key, value in required.items() if found.get(key) != value),
        *(key for key in plain if found.get(key, "false") not in ("false", "no")),
    ]


def server_hosts(zoo_cfg: str) -> list[str]:
    """Return the host of the local server in a zoo.cfg, followed by those of all servers."""
    found = _properties(zoo_cfg.splitlines())
    servers = (value for key, value in found.items() if key.startswith("server."))
    hosts = (server.rsplit(":", 2)[0].strip("[]") for server in servers)
    return [found.get("secureClientPortAddress", ""), *hosts]


def _properties(lines: Sequence[str]) -> dict[str, str]:
    return {key.strip(): value.strip() for key, _, value in (line.partition("=") for line in lines)}


def server_line(number: int, host: str) -> str:
    """Return the line that makes a server a member of the ensemble."""
    return f"server.{number}={ZooKeeperAddress(host, QUORUM_PORT)}:{ELECTION_PORT}"


def address_settings(servers: Mapping[int, ZooKeeperAddress], number: int) -> list[str]:
    """Return the lines of zoo.cfg with the addresses of server `number` and of its peers."""
    own = servers[number]
    return [
        f"secureClientPortAddress={own.host}",
        f"secureClientPort={own.port}",
        *(server_line(n, server.host) for n, server in servers.items()),
    ]


def zoo_cfg(config: Config, number: int, existing: str | None) -> str:
    """Return the zoo.cfg of server `number`. In an existing file, only the addresses change."""
    servers = config.cluster.servers
    if pinned := config.stored.pinned_to:
        # Two new servers that knew each other would be a majority of three, and could elect a
        # leader without the cluster's data (rule 23.7).
        known = (number, server_id(config, pinned))
        servers = {n: server for n, server in servers.items() if n in known}
    addresses = address_settings(servers, number)
    lines = _general_settings(config) if existing is None else existing.splitlines()
    present = [line for line in lines if line.startswith(("server.", "secureClientPort"))]
    if existing is not None and sorted(present) == sorted(addresses):
        return existing
    return "\n".join([*(line for line in lines if line not in present), *addresses, ""])


def timing_settings(session_timeout: Duration) -> list[str]:
    """Return the lines of zoo.cfg that follow from `session_timeout`, in nanoseconds."""
    session_ms = max(session_timeout // MILLISECOND, 8 * _TICK_MS)
    longest_ms = session_ms * 5 // 2
    return [
        f"tickTime={_TICK_MS}",
        f"initLimit={longest_ms // _TICK_MS}",
        f"syncLimit={session_ms // 2 // _TICK_MS}",
        f"maxSessionTimeout={longest_ms}",
        # A follower tries an elected leader five times, by default 100 ms apart. A busy leader
        # opens its port later, and then waits for `initLimit` for the follower that has given up.
        f"leaderConnectDelayDuringRetryMs={session_ms // 8}",
    ]


def with_timing(zoo_cfg: str, session_timeout: Duration) -> str:
    """Return a zoo.cfg with the limits for `session_timeout`, unless it was written for that."""
    lines = zoo_cfg.splitlines()
    timing = timing_settings(session_timeout)
    wanted = _properties(timing)
    if _properties(lines).get("maxSessionTimeout") == wanted["maxSessionTimeout"]:
        return zoo_cfg
    kept = (line for line in lines if wanted.keys().isdisjoint(_properties([line])))
    return "\n".join([*kept, *timing, ""])


def server_settings(session_timeout: Duration, data_directory: str) -> list[str]:
    """Return the lines of zoo.cfg for timing and storage. `session_timeout` is in nanoseconds."""
    return [
        *timing_settings(session_timeout),
        f"dataDir={data_directory}",
        "preAllocSize=4096",
        "snapCount=10000",
        "autopurge.snapRetainCount=5",
        "autopurge.purgeInterval=1",
        "4lw.commands.whitelist=ruok,srvr,mntr,conf",
        # Keep trying if the node's address appears late during boot.
        "electionPortBindRetry=0",
    ]


def _general_settings(config: Config) -> list[str]:
    return [
        f"# Written by hamgr for {UNIT}. hamgr maintains the addresses and time limits",
        "# in this file, and keeps your changes to the other lines.",
        *server_settings(config.zookeeper.session_timeout, DATA_DIRECTORY),
        *security_settings(KEY_STORE, files.CA_CERTIFICATE),
    ]
