"""The lab's network: a switch namespace with one bridge per ring and one veth pair per port.

All network faults are injected at the switch, where nodes cannot see or undo them. A cut link loses
carrier. All other faults are rules in one nftables bridge table, which is replaced atomically.
"""

from collections.abc import Sequence

from hamgr.adapters.net.nftables import filter_chain, replace_table
from tests.lab.cgroup import Cgroup
from tests.lab.netns import NETNS
from tests.lab.spec import CLIENT, SWITCH, Faults, LabSpec, address, address6, namespace

_PORT_INDEX = 1000
"""The base of the switch ports' interface indexes. If both ends of a veth pair have the same index,
the kernel (linkwatch) can delay carrier changes by up to one second.
"""

HEARTBEATS = ("udp dport 7410", "ip protocol 112", "udp dport 5405")
"""The nftables matches for hamgr's heartbeats and, for benchmarks, for VRRP and Corosync."""

_MAC = "02:77:00:00:{:02x}:{:02x}"
"""The MAC address for a ring and host number. It stays the same across reboots."""


def port(host: str, ring: int) -> str:
    """Return the name of the switch's port to a host."""
    return f"{host}-r{ring}"


def interface(ring: int) -> str:
    """Return the name of a host's interface on a ring."""
    return f"ring{ring}"


def build(spec: LabSpec) -> None:
    """Create the namespaces, bridges and links."""
    switch = namespace(spec.name, SWITCH)
    _run(
        spec,
        "ip",
        "-batch",
        "-",
        script="\n".join(
            f"netns add {space}"
            for space in (switch, *(namespace(spec.name, host) for host in spec.hosts))
        ),
    )
    bridges = [
        line
        for ring in range(1, spec.rings + 1)
        for line in (
            f"link add br{ring} type bridge forward_delay 0 mcast_snooping 0",
            f"link set br{ring} up",
        )
    ]
    _ip(spec, SWITCH, ["link set lo up", *bridges])
    for host in spec.hosts:
        plug_in(spec, host)


def plug_in(spec: LabSpec, host: str) -> None:
    """Create a host's links and addresses when it is powered on."""
    number = spec.hosts.index(host) + 1
    ports, host_commands = [], ["link set lo up"]
    for ring in spec.rings_of(host):
        name = port(host, ring)
        ports += [
            f"link add {name} index {_PORT_INDEX * ring + number} type veth "
            f"peer name {interface(ring)} netns {namespace(spec.name, host)} "
            f"address {_MAC.format(ring, number)}",
            f"link set {name} master br{ring} addrgenmode none up",
        ]
        host_commands += [
            f"link set {interface(ring)} addrgenmode none",
            f"addr add {address(host, ring)}/24 dev {interface(ring)}",
            f"addr add {address6(host, ring)}/64 dev {interface(ring)} nodad",
            f"link set {interface(ring)} up",
        ]
    _ip(spec, SWITCH, ports)
    _ip(spec, host, host_commands)


def unplug(spec: LabSpec, host: str) -> None:
    """Disconnect a host by disabling its switch ports."""
    _ip(spec, SWITCH, [f"link set {port(host, ring)} down" for ring in spec.rings_of(host)])


def remove_links(spec: LabSpec, host: str) -> None:
    """Delete a crashed host's interfaces, and with them its addresses."""
    _ip(spec, SWITCH, [f"link del {port(host, ring)}" for ring in spec.rings_of(host)])


def apply(spec: LabSpec, faults: Faults) -> None:
    """Configure the switch with exactly these faults, replacing any earlier faults."""
    switch = NETNS / namespace(spec.name, SWITCH)
    _run(spec, "nsenter", f"--net={switch}", "nft", "-f", "-", script=ruleset(faults))
    cut = set(faults.cut)
    _ip(
        spec,
        SWITCH,
        [
            f"link set {port(host, ring)} {'down' if (host, ring) in cut else 'up'}"
            for host in spec.node_names
            if host not in faults.off
            for ring in spec.rings_of(host)
        ],
    )


def ruleset(faults: Faults) -> str:
    """Return the nftables script that implements these faults."""
    rules = [f'iifname "{host}-r*" drop' for host in faults.outbound_dropped]
    rules += [f'oifname "{host}-r*" drop' for host in faults.inbound_dropped]
    rules += [
        f'iifname "{source}-r*" oifname "{target}-r*" drop' for source, target in faults.blocked
    ]
    between_nodes = f'iifname != "{port(CLIENT, 1)}" oifname != "{port(CLIENT, 1)}"'
    losses = [("", faults.loss), *((kind, faults.heartbeat_loss) for kind in HEARTBEATS)]
    rules += [
        f"{between_nodes} {kind} numgen random mod 100 < {percent} drop"
        for kind, percent in losses
        if percent
    ]
    return replace_table("bridge faults", [filter_chain("forward", 0, rules)])


def _ip(spec: LabSpec, host: str, commands: Sequence[str]) -> None:
    _run(spec, "ip", "-n", namespace(spec.name, host), "-batch", "-", script="\n".join(commands))


def _run(spec: LabSpec, *argv: str, script: str) -> None:
    Cgroup.for_lab(spec.name).below(SWITCH).run(*argv, script=script + "\n")
