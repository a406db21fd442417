"""Random sequences of ip(8) commands on the nodes, with a client that checks reachability.

Each node has a twin: a namespace without hamgr that receives the same commands, except those that
name a VIP. The twin shows which addresses and routes the node must have at the end, and whether the
node could serve a group.

HAMGR_SEQUENCES=FIRST:END selects the seeds. A seed fixes the commands, but not their timing.
"""

import json
import logging
import os
import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

from tests.integration.field.client_lan import (
    CLIENT_ADDRESS,
    ClientLan,
    apply_groups,
    client_lan,
    ip,
    own_addresses,
    sysctl,
)
from tests.integration.field.support import field_lab

pytestmark = pytest.mark.nightly


RECOVERY_S = 30.0
"""Shorter than the window of the step-down limit, so that a delay by that limit is a failure."""
NODES = ("n1", "n2", "n3")
VIPS = {
    "named": ("192.0.2.100", "2001:db8:9::100"),
    "inferred": ("192.0.2.101",),
    "virtual": ("192.0.2.102",),
}
ROUTE = "10.9.0.0/16"
GROUPS = f"""
[group.named]
nodes = ["n1", "n2", "n3"]
vips = [
    {{ address = "192.0.2.100/24", interface = "lan0" }},
    {{ address = "2001:db8:9::100/64", interface = "lan0" }},
]
routes = [{{ destination = "{ROUTE}", gateway = "{CLIENT_ADDRESS}" }}]
rules = [{{ priority = 900, source = "192.0.2.100", table = 100 }}]

[group.inferred]
nodes = ["n2", "n3", "n1"]
vips = ["192.0.2.101/24"]

[group.virtual]
nodes = ["n3", "n1", "n2"]
vips = [{{ address = "192.0.2.102/24", interface = "lan0" }}]
virtual_mac = "02:00:5e:00:01:33"
"""
FOR_BOTH = (
    "link set lan0 down",
    "link set lan0 up",
    "link set lan0 down; link set lan0 up",
    "link set lan0 mtu 1200",
    "link set lan0 mtu 1500",
    "link set lan0 address 02:77:09:00:{number}:{byte}",
    "link set lan0 down; link set lan0 name lan1; link set lan1 up",
    "link set lan1 down; link set lan1 name lan0; link set lan0 up",
    "addr flush dev lan0",
    "addr flush dev lan0; {own4}",
    "addr flush dev lan0; {own4}; {own6}",
    "addr del 192.0.2.1{number}/24 dev lan0",
    "{own4}",
    "{own6}",
    "addr add 192.0.2.2{number}/24 dev lan0",
    "route flush dev lan0",
    "route del 192.0.2.0/24 dev lan0 proto kernel",
    f"route add 10.8.0.0/16 via {CLIENT_ADDRESS}",
    f"route add default via {CLIENT_ADDRESS}",
    "link add other0 up type bridge; addr add 192.0.0.{number}/16 dev other0",
    "link add other0 up type bridge; addr add {vip4}/32 dev other0",
    "link add other0 up type bridge; addr add 2001:db8:9::100/128 dev other0 nodad",
    "link set other0 down",
    "link del other0",
    "sysctl net.ipv6.conf.lan0.disable_ipv6=1",
    "sysctl net.ipv6.conf.lan0.disable_ipv6=0",
    "carrier off",
    "carrier on",
    "replace",
)
NODE_ONLY = (
    "addr del {vip4}/32 dev lan0",
    "addr del 2001:db8:9::100/128 dev lan0",
    # Without an address of its own, a node cannot tell that lan0 is the inferred interface.
    "addr add {named4}/32 dev lan0",
    "addr add {named4}/24 dev lan0",
    "addr add 2001:db8:9::100/64 dev lan0 nodad",
    f"route del {ROUTE}",
    "rule del priority 900",
    "macvlan set {} down",
    "macvlan set {} up",
    "macvlan del {}",
)


class State(NamedTuple):
    """The network state of one namespace."""

    links: dict[str, dict[str, Any]]
    addresses: set[tuple[str, int, str]]
    """The address, prefix length and interface."""
    routes: set[tuple[str, str, str]]
    """The destination, gateway and interface."""
    has_rule: bool

    @classmethod
    def read(cls, space: str) -> "State":
        output = ip(space, "addr show", "route show table all", "rule show")
        if len(lines := output.splitlines()) != 3:
            return cls.read(space)  # A change interrupted one of the listings.
        links, routes, rules = map(json.loads, lines)
        return cls(
            {link["ifname"]: link for link in links},
            {
                (address["local"], address["prefixlen"], link["ifname"])
                for link in links
                for address in link["addr_info"]
                if address["scope"] == "global"
            },
            {
                (route["dst"], route.get("gateway", ""), route["dev"])
                for route in routes
                if "table" not in route and not route["dst"].startswith("fe80")
            },
            any(rule["priority"] == 900 for rule in rules),
        )


class Network:
    """Applies commands to the nodes and their twins, and compares them."""

    def __init__(self, lan: ClientLan) -> None:
        self.lan = lan
        self._without_carrier: set[str] = set()
        self._without_ipv6: set[str] = set()

    def twin(self, node: str) -> str:
        return self.lan.space(f"twin{node}")

    def reset(self, node: str) -> None:
        self._replace(node)
        for space in (self.lan.space(node), self.twin(node)):
            ip(space, "link del other0", *own_addresses(node))

    def run(self, node: str, command: str, *, on_twin: bool) -> None:
        kind, _, rest = command.partition(" ")
        spaces = (self.lan.space(node), self.twin(node))[: 1 + on_twin]
        if kind == "replace":
            self._replace(node)
        elif kind == "carrier":
            self.lan.set_carrier(node, up=rest == "on")
            _set_member(self._without_carrier, node, rest == "off")
        elif kind == "macvlan":
            names = [name for name in State.read(spaces[0]).links if name.startswith("hamgr")]
            self.lan.ip(node, *(f"link {rest.format(name)}" for name in names))
        elif kind == "sysctl":
            link = State.read(spaces[1]).links.get("lan0")
            if link and link["mtu"] >= 1280:
                _set_member(self._without_ipv6, node, rest.endswith("1"))
            for space in spaces:
                sysctl(space, rest)
        else:
            for space in spaces:
                ip(space, *command.split("; "))
            if "mtu 1200" in command and "lan0" in State.read(spaces[1]).links:
                self._without_ipv6.discard(node)  # The kernel has dropped the IPv6 settings.

    def wait_until_correct(self) -> tuple[list[str], int]:
        """Return what is still wrong after a long wait, and the number of servable groups."""
        twins = {node: State.read(self.twin(node)) for node in NODES}
        able = {
            group: [node for node in NODES if self._could_serve(node, group, twins[node])]
            for group in VIPS
        }
        servable = [vip for group in VIPS if able[group] for vip in VIPS[group]]
        deadline = time.monotonic() + RECOVERY_S
        while True:
            errors = [f"{vip} is unreachable" for vip in self.lan.unreachable(servable)]
            is_late = time.monotonic() > deadline
            if not errors or is_late:
                states = {node: State.read(self.lan.space(node)) for node in NODES}
                errors += [*_misplaced(states, able), *_damaged(states, twins)]
            if not errors or is_late:
                return errors, sum(map(bool, able.values()))
            time.sleep(0.1)

    def _could_serve(self, node: str, group: str, twin: State) -> bool:
        name = "lan1" if group == "inferred" and "lan1" in twin.links else "lan0"
        link = twin.links.get(name)
        if link is None or "UP" not in link["flags"] or node in self._without_carrier:
            return False
        if group == "inferred":
            return any(prefix == 24 and on == name for _, prefix, on in twin.addresses)
        return group == "virtual" or (link["mtu"] >= 1280 and node not in self._without_ipv6)

    def _replace(self, node: str) -> None:
        self.lan.plug_in(node)
        self.lan.ip(node, "link set lan0 up")
        ip(
            self.twin(node),
            "link del far",
            "link add far up type veth peer name lan0",
            "link set lan0 up",
        )
        self._without_carrier.discard(node)
        self._without_ipv6.discard(node)


def _set_member(nodes: set[str], node: str, is_member: bool) -> None:
    (nodes.add if is_member else nodes.discard)(node)


def _misplaced(states: dict[str, State], able: dict[str, list[str]]) -> Iterator[str]:
    """Yield an error unless each group is complete on one able node, and absent from the rest."""
    for group, vips in VIPS.items():
        found = {
            vip: [
                node
                for node, state in states.items()
                for address, _, link in state.addresses
                if address == vip and link != "other0"
            ]
            for vip in vips
        }
        if group == "named":
            found["route"] = [n for n in NODES if any(r[0] == ROUTE for r in states[n].routes)]
            found["rule"] = [node for node in NODES if states[node].has_rule]
        nodes = {node for holders in found.values() for node in holders}
        is_complete = all(len(holders) == 1 for holders in found.values())
        if len(nodes) > 1 or (able[group] and not (is_complete and nodes <= set(able[group]))):
            yield f"{group} could be served by {able[group]}, but the nodes have {found}"


def _damaged(states: dict[str, State], twins: dict[str, State]) -> Iterator[str]:
    for node, state in states.items():
        twin = twins[node]
        for missing in (*(twin.addresses - state.addresses), *(twin.routes - state.routes)):
            yield f"{node} has lost {missing}"


def commands(seed: int) -> list[tuple[str, str, bool, float]]:
    """Return the steps of a sequence: node, command, whether the twin runs it, and pause."""
    rng = random.Random(seed)
    nodes = rng.sample(NODES, rng.choice((1, 2, 2, 3)))
    steps = []
    for _ in range(rng.randint(3, 9)):
        node, template = rng.choice(nodes), rng.choice((*FOR_BOTH, *NODE_ONLY))
        own4, own6 = own_addresses(node)
        command = template.replace("{}", "{{}}").format(
            number=node[1:],
            byte=rng.randint(10, 99),
            own4=own4,
            own6=own6,
            vip4=f"192.0.2.{rng.randint(100, 102)}",
            named4=f"192.0.2.{rng.choice((100, 102))}",
        )
        steps.append((node, command, template in FOR_BOTH, rng.choice((0, 0, 0, 0.02, 0.2))))
    return steps


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with field_lab("ipseq") as lab, client_lan(lab) as lan, ExitStack() as stack:
        result = Network(lan)
        for node in NODES:
            subprocess.run(["ip", "netns", "add", result.twin(node)], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "del", result.twin(node)], check=True)
            for space in (lan.space(node), result.twin(node)):
                # A host that has a VIP on another interface must not answer for it on lan0.
                sysctl(space, "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
            result.reset(node)
        lab.wait_settled()
        applied = apply_groups(lab, GROUPS)
        assert applied.returncode == 0, applied.stdout + applied.stderr
        assert result.wait_until_correct() == ([], len(VIPS))
        yield result


def run_sequences(network: Network, seeds: range) -> None:
    for seed in seeds:
        started, steps = time.monotonic(), commands(seed)
        for node, command, on_twin, pause_s in steps:
            network.run(node, command, on_twin=on_twin)
            time.sleep(pause_s)
        errors, servable = network.wait_until_correct()
        logging.info("seed %d: %d servable, %.1f s", seed, servable, time.monotonic() - started)
        script = [f"{node}: {command}" for node, command, _, _ in steps]
        logs = (network.lan.lab.nodes[node].tail("agent") for node in NODES)
        assert not errors, "\n".join((f"seed {seed}", *script, *errors, *logs))
        for node in sorted({step[0] for step in steps}):
            network.reset(node)


@pytest.mark.affected
def test_vips_are_reachable_after_a_few_random_sequences(network):
    run_sequences(network, range(12))


@pytest.mark.timeout(3600)
def test_vips_are_reachable_after_many_random_sequences(network):
    first, end = os.environ.get("HAMGR_SEQUENCES", "0:200").split(":")
    run_sequences(network, range(int(first), int(end)))
