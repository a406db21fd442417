"""The packet filter for ZooKeeper's quorum ports and the services' private ports.

hamgr-zookeeper-filter.service loads it.

ZooKeeper waits for one TLS handshake at a time on its election port, so a few idle connections
keep a server out of the quorum. systemd's IPAddressAllow= is no substitute: it has no effect in
most containers, admits local users, and would close the client port to a joining node.
"""

import shutil
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from hamgr.adapters.net.nftables import PORT_TABLES, delete_table, filter_chain, replace_table
from hamgr.adapters.net.source_address import source_address
from hamgr.adapters.store import load_configuration
from hamgr.admin.provision import app_filter, files, host, zookeeper
from hamgr.admin.provision.files import ProvisionError
from hamgr.config.apps.application import NEXT_REVISION
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.options.values import Address, is_ip_address

TABLE, SERVICES_TABLE = PORT_TABLES
_DYNAMIC_USERS = "61184-65519"
"""The IDs of DynamicUser= (systemd.exec(5)). The server gets its own only when it starts."""
_FAMILIES = {4: "ip", 6: "ip6"}
_CONNECT = (
    f"tcp dport {{ {zookeeper.QUORUM_PORT}, {zookeeper.ELECTION_PORT} }} "
    "tcp flags & (syn | ack) == syn"
)
"""Matches only new connections, so that loading the filter never interrupts a quorum."""


def script(zoo_cfg: str, documents: Iterable[str], user: int) -> str:
    """Return the nftables script for the local server, which runs with this or a dynamic user ID.

    It admits the servers in `zoo_cfg`, and the nodes and VIPs of each valid configuration in
    `documents`. Raises ValueError if `zoo_cfg` does not name the servers by IP address.
    """
    own, *peers = map(ip_address, zookeeper.server_hosts(zoo_cfg))
    configs = _configs(documents)
    hosts = {server.host for config in configs for server in config.cluster.zookeeper}
    if any(config.cluster.zookeeper_ids for config in configs):
        # zoo.cfg does not follow the changes of other nodes.
        peers = [ip_address(each) for each in hosts if is_ip_address(each)]
    servers = {own, *peers}
    admitted = {*servers, *_cluster_addresses(configs)}
    family = _FAMILIES[own.version]
    connect = f"{family} daddr {_listed(servers, own.version)} {_CONNECT}"
    is_stranger = f"{family} saddr != {_listed(admitted, own.version)}"
    chains = [
        filter_chain("input", 0, [f"{connect} {is_stranger} counter drop"]),
        _output_chain(servers, user),
    ]
    # ZooKeeper cannot choose its source address. NAT turns on connection tracking for the whole
    # machine, so it is used only where the peers would otherwise drop the connections.
    if not admitted.issuperset(_source_addresses(peers)):
        chains.append(
            "chain postrouting { type nat hook postrouting priority 100;\n"
            f"{connect} {is_stranger} fib saddr type local snat {family} to {own}\n}}"
        )
    return replace_table(TABLE, chains)


def script_without_server(documents: Iterable[str], user: int) -> str:
    """Return the script for a node without a server. The servers admit all of its users."""
    servers = {
        ip_address(server.host)
        for config in _configs(documents)
        for server in config.cluster.zookeeper
        if zookeeper.is_managed(config) and is_ip_address(server.host)
    }
    # If another unit runs a server here, its user is unknown and must not be locked out.
    if not servers or servers.intersection(_source_addresses(servers)):
        return delete_table(TABLE)
    return replace_table(TABLE, [_output_chain(servers, user)])


def private_ports(documents: Iterable[str]) -> tuple[set[int], set[Address]]:
    """Return the `private_ports` of all services, and the addresses that may connect to them."""
    configs = _configs(documents)
    groups = (group for config in configs for group in config.group.values())
    ports = {
        port
        for service in (service for group in groups for service in group.service)
        for source in (service, service.driver_class.offer(service.settings))
        for port in source.private_ports
    }
    return ports, {*_cluster_addresses(configs)}


def tls_targets(documents: Iterable[str]) -> set[int]:
    """Return the ports that the other nodes reach through TLS, and therefore never directly."""
    apps = (app for config in _configs(documents) for app in config.applications.values())
    return {port for app in apps for port in app.tls_targets}


def private_ports_script(
    ports: Collection[int],
    admitted: Collection[Address],
    local: Collection[int] = (),
    outgoing: Collection[str] = (),
) -> str:
    """Return the script that closes TCP ports to other machines than the admitted ones.

    The `local` ports are closed to those too, because any host can take a node's address.
    `outgoing` has the rules of `app_filter`. Each application has private ports.
    """
    if not ports:
        return delete_table(SERVICES_TABLE)
    versions = sorted({each.version for each in admitted})
    rules = [
        "iif lo accept",
        *(f"tcp dport {port} counter drop" for port in sorted(local)),
        *(f"{_FAMILIES[each]} saddr {_listed(admitted, each)} accept" for each in versions),
        f"tcp dport {{ {', '.join(map(str, sorted(ports)))} }} counter drop",
    ]
    # Other packets pass, because an outgoing connection can have one of the ports as its source.
    only_new = "tcp flags & (syn | ack) != syn accept"
    chains = [filter_chain("input", 0, [only_new, *rules])]
    if outgoing:
        chains.append(filter_chain("output", 0, outgoing))
    return replace_table(SERVICES_TABLE, chains)


def application_rules(document: str) -> tuple[list[str], list[int]]:
    """Return the rules of `app_filter` for this node, and the users without a metadata service."""
    config = parse(document, placeholders=True).config
    if config is None or not config.applications:
        return [], []
    addresses = {address for node in config.node.values() for address in node.addresses}
    users = app_filter.confined_users(config, addresses & {*_source_addresses(addresses)})
    return [*app_filter.output_rules(config, users)], app_filter.without_metadata(users)


def _output_chain(servers: Collection[Address], user: int) -> str:
    is_other_user = " ".join(f"meta skuid != {each}" for each in (0, user, _DYNAMIC_USERS))
    versions = sorted({server.version for server in servers})
    targets = (f"{_FAMILIES[each]} daddr {_listed(servers, each)}" for each in versions)
    rules = [f"{target} {_CONNECT} {is_other_user} counter drop" for target in targets]
    return filter_chain("output", 0, rules)


def _listed(addresses: Iterable[Address], version: int) -> str:
    return "{ " + ", ".join(sorted(str(a) for a in addresses if a.version == version)) + " }"


def _configs(documents: Iterable[str]) -> list[Config]:
    return [each for text in set(documents) if (each := parse(text, placeholders=True).config)]


def _cluster_addresses(configs: Iterable[Config]) -> Iterator[Address]:
    for config in configs:
        yield from (address for node in config.node.values() for address in node.addresses)
        # A group's routes can make its VIP the source address of the holder.
        yield from (vip.address.ip for group in config.group.values() for vip in group.vips)


def _source_addresses(peers: Iterable[Address]) -> Iterator[Address]:
    """Return the address from which the kernel would connect to each peer that has a route."""
    return (ip_address(source) for peer in peers if (source := source_address(str(peer))))


def derive_rules(state_dir: Path) -> tuple[str, list[int], list[str], list[int], list[int]]:
    """Return the fields of `quorum_filter.FilterRules`. Raises OSError or ValueError.

    `quorum_filter` must know each file that this reads.
    """
    try:
        # The agent deletes this file after it has saved the revision, so the order matters.
        coming = ""
        with suppress(FileNotFoundError):
            coming = NEXT_REVISION.read_text()
        saved = load_configuration(state_dir)
        documents = (files.read_text(Path(files.CONFIG)), saved.document)
        user = host.unit_user_id(zookeeper.UNIT)
        if Path(files.ZOO_CFG).exists() and host.is_in_use(zookeeper.UNIT):
            rules = script(files.read_text(Path(files.ZOO_CFG)), documents, user)
        else:
            rules = script_without_server(documents, user)
    except ProvisionError as error:
        raise OSError(str(error)) from error
    # A port must be closed before its service starts, and until it has stopped.
    revisions = (*documents, coming, *saved.former)
    ports, admitted = private_ports(revisions)
    outgoing, confined = application_rules(coming or saved.document)
    local = sorted(ports & tls_targets(revisions))
    rules += private_ports_script(ports, admitted, local, outgoing)
    if rules == delete_table(TABLE) + delete_table(SERVICES_TABLE) and not shutil.which("nft"):
        rules = ""
    return rules, sorted(ports), sorted(map(str, admitted)), confined, local
