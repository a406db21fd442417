"""Translate a placement input into a Pacemaker CIB, and run crm_simulate on it.

Settings with a direct equivalent are translated as described in Pacemaker Explained, chapters
"Resource Constraints" and "Advanced Resource Types". The others are modelled as follows:

- `nodes`: an opt-in cluster in which each listed node scores BASE, because Pacemaker never uses a
  node with a negative total. The position in the list adds a small amount.
- `failback = "never"`: infinite stickiness.
- Anti-colocation: the group that hamgr places later depends on the other group.
- Service scores: the promotion scores of a promotable clone. The group's node is the promoted node.
"""

import os
import re
import subprocess
import xml.etree.ElementTree as ET
from itertools import count
from tempfile import TemporaryDirectory
from xml.etree.ElementTree import Element, SubElement

from hamgr.model.spec import FORBIDDEN, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.constraints import decision_order
from hamgr.placement.model import UNPLACED, PlacementInput
from tests.unit.placement.generator import STRICT_STANDBY
from tests.unit.placement.interpreter import STANDBY

BASE = 50_000
"""The score of every listed node. It exceeds the sum of all negative terms."""
SCALE = 100
"""The factor for all scores, which makes the node order count for less than one point."""
HOLDER_BONUS = 10
"""The stickiness that makes the holder win when scores are equal. It outweighs the node order."""
PROPERTIES = {
    "symmetric-cluster": "false",
    "stonith-enabled": "false",
    "no-quorum-policy": "ignore",
    "start-failure-is-fatal": "false",
}
STARTED, STOPPED, PROMOTED = "0", "7", "8"
FEATURES = "3.16.1"
"""The feature set of Pacemaker 2.1.5, which rejects a CIB with a later feature set."""
MAGIC = "1:1:{result}:00000000-0000-0000-0000-000000000000"
CLONE = re.compile(r"Clone Set: \S+ \[(\S+)\]")
INSTANCES = re.compile(r"\* (Started|Promoted|Unpromoted|Stopped): \[ (.*) \]")
PRIMITIVE = re.compile(r"\* (\S+)\s+\(ocf:pacemaker:\w+\):\s+Started (\S+)")
INVALID = "An invalid transition was produced"
Locations = dict[GroupName, tuple[NodeName, ...]]


class InvalidTransition(Exception):
    """Pacemaker computed a transition that it cannot execute."""


def simulate(inputs: PlacementInput) -> Locations:
    """Return the nodes on which Pacemaker runs each group after one transition.

    Raises InvalidTransition if crm_simulate reports that its transition is invalid.
    """
    with TemporaryDirectory() as shadow:  # Concurrent runs must not share a shadow CIB.
        result = subprocess.run(
            ["crm_simulate", "--xml-pipe", "--simulate"],
            input=cib(inputs),
            capture_output=True,
            text=True,
            check=False,
            env={**os.environ, "CIB_shadow_dir": shadow},
        )
    if INVALID in result.stdout + result.stderr:
        raise InvalidTransition
    result.check_returncode()
    return _parse_locations(inputs, result.stdout)


def cib(inputs: PlacementInput) -> str:
    """Return the CIB, with configuration and status, as XML."""
    return ET.tostring(_Cib(inputs).root, encoding="unicode")


def is_promotable(inputs: PlacementInput, name: GroupName) -> bool:
    """Return whether the group is modelled as a promotable clone, because it has scores."""
    return bool(inputs.groups.get(name, UNPLACED).scores)


class _Cib:
    def __init__(self, inputs: PlacementInput) -> None:
        self.inputs = inputs
        self.specs = {spec.name: spec for spec in inputs.specs}
        self.order = decision_order(self.specs)
        self._ids = count(1)
        self.root = Element(
            "cib",
            {
                "crm_feature_set": FEATURES,
                "validate-with": "pacemaker-3.9",
                "epoch": "1",
                "num_updates": "0",
                "admin_epoch": "0",
                "have-quorum": "1",
                "dc-uuid": "1",
            },
        )
        configuration = SubElement(self.root, "configuration")
        self._set(SubElement(configuration, "crm_config"), "cluster_property_set", PROPERTIES)
        self._nodes(SubElement(configuration, "nodes"))
        self._resources(SubElement(configuration, "resources"))
        self.constraints = SubElement(configuration, "constraints")
        for spec in inputs.specs:
            self._locations(spec)
            self._colocations(spec)
            self._orders(spec)
        self._status(SubElement(self.root, "status"))

    def _id(self) -> str:
        return f"id{next(self._ids)}"

    def _set(self, parent: Element, tag: str, values: dict[str, str]) -> None:
        element = SubElement(parent, tag, {"id": self._id()})
        for name, value in values.items():
            SubElement(element, "nvpair", {"id": self._id(), "name": name, "value": value})

    def _promotable(self, name: GroupName) -> bool:
        return is_promotable(self.inputs, name)

    def _rsc(self, name: GroupName) -> str:
        clone = self.specs[name].clone or self._promotable(name)
        return f"{name}-clone" if clone else name

    def _role(self, key: str, name: GroupName) -> dict[str, str]:
        return {key: "Promoted"} if self._promotable(name) else {}

    def _nodes(self, parent: Element) -> None:
        for number, (name, state) in enumerate(self.inputs.nodes.items(), 1):
            node = SubElement(parent, "node", {"id": str(number), "uname": name})
            if state.ban in (STANDBY, STRICT_STANDBY):
                self._set(node, "instance_attributes", {"standby": "on"})

    def _resources(self, parent: Element) -> None:
        for spec in sorted(self.inputs.specs, key=lambda spec: spec.name):
            meta = {"priority": str(spec.priority)}
            promotable = self._promotable(spec.name)
            if spec.clone or promotable:
                container = SubElement(parent, "clone", {"id": f"{spec.name}-clone"})
                self._set(
                    container,
                    "meta_attributes",
                    {
                        **meta,
                        "interleave": "true",
                        "promotable": str(promotable).lower(),
                        "clone-max": str(len(self.inputs.nodes)),
                    },
                )
            else:
                container = parent
                meta["resource-stickiness"] = self._stickiness(spec)
            primitive = SubElement(
                container,
                "primitive",
                {
                    "id": spec.name,
                    "class": "ocf",
                    "provider": "pacemaker",
                    "type": "Stateful" if promotable else "Dummy",
                },
            )
            if container is parent:
                self._set(primitive, "meta_attributes", meta)

    def _stickiness(self, spec: GroupSpec) -> str:
        if spec.failback is None:
            return "INFINITY"
        return str(
            spec.stickiness * SCALE + (0 if self._ignores_node_order(spec) else HOLDER_BONUS)
        )

    def _ignores_node_order(self, spec: GroupSpec) -> bool:
        """Return whether the node order is irrelevant because the group is a clone or dependent."""
        return spec.clone or any(
            constraint.mandatory and not self.specs[constraint.group].clone
            for constraint in spec.colocate_with
        )

    def _locations(self, spec: GroupSpec) -> None:
        state = self.inputs.groups.get(spec.name, UNPLACED)
        promotable = self._promotable(spec.name)
        for number, node in enumerate(spec.nodes):
            score = spec.prefer.get(node, 0)
            banned = score <= FORBIDDEN or node in state.bans
            total = (
                BASE
                + score * SCALE
                + (0 if self._ignores_node_order(spec) else len(spec.nodes) - number)
            )
            if banned or not promotable:
                self._location(spec.name, node, "-INFINITY" if banned else str(total))
                continue
            self._location(spec.name, node, str(BASE))
            self._location(spec.name, node, str(total), promoted=True)
            if node == state.holder:
                self._location(spec.name, node, self._stickiness(spec), promoted=True)

    def _location(
        self, name: GroupName, node: NodeName, score: str, *, promoted: bool = False
    ) -> None:
        location = SubElement(
            self.constraints, "rsc_location", {"id": self._id(), "rsc": self._rsc(name)}
        )
        rule = SubElement(
            location,
            "rule",
            {"id": self._id(), "score": score, **({"role": "Promoted"} if promoted else {})},
        )
        SubElement(
            rule,
            "expression",
            {"id": self._id(), "attribute": "#uname", "operation": "eq", "value": node},
        )

    def _colocations(self, spec: GroupSpec) -> None:
        for constraint in spec.colocate_with:
            score = "INFINITY" if constraint.mandatory else str(constraint.score * SCALE)
            self._colocation(spec.name, constraint.group, score)
        for constraint in spec.anti_colocate_with:
            score = "-INFINITY" if constraint.mandatory else str(-constraint.score * SCALE)
            first, then = sorted((spec.name, constraint.group), key=self.order.index)
            self._colocation(then, first, score)

    def _colocation(self, name: GroupName, target: GroupName, score: str) -> None:
        SubElement(
            self.constraints,
            "rsc_colocation",
            {
                "id": self._id(),
                "rsc": self._rsc(name),
                "with-rsc": self._rsc(target),
                "score": score,
                **self._role("rsc-role", name),
                **self._role("with-rsc-role", target),
            },
        )

    def _orders(self, spec: GroupSpec) -> None:
        for prerequisite in spec.start_after:
            actions = {
                key: "promote" if self._promotable(name) else "start"
                for key, name in (("first-action", prerequisite), ("then-action", spec.name))
            }
            SubElement(
                self.constraints,
                "rsc_order",
                {
                    "id": self._id(),
                    "first": self._rsc(prerequisite),
                    "then": self._rsc(spec.name),
                    "kind": "Mandatory",
                    **actions,
                },
            )

    def _status(self, parent: Element) -> None:
        for number, (name, state) in enumerate(self.inputs.nodes.items(), 1):
            online = state.ban in (None, STANDBY, STRICT_STANDBY)
            node_state = SubElement(
                parent,
                "node_state",
                {
                    "id": str(number),
                    "uname": name,
                    "in_ccm": str(online).lower(),
                    "crmd": "online" if online else "offline",
                    "join": "member" if online else "down",
                    "expected": "member" if online else "down",
                },
            )
            if online:
                self._attributes(node_state, number, name)
                self._operations(node_state, number, name)

    def _attributes(self, parent: Element, number: int, node: NodeName) -> None:
        transient = SubElement(parent, "transient_attributes", {"id": str(number)})
        scores = {
            f"master-{name}": str(state.scores[node] * SCALE)
            if state.scores[node] >= 0
            else "-INFINITY"
            for name, state in self.inputs.groups.items()
            if node in state.scores
        }
        self._set(transient, "instance_attributes", scores)

    def _operations(self, parent: Element, number: int, node: NodeName) -> None:
        lrm = SubElement(SubElement(parent, "lrm", {"id": str(number)}), "lrm_resources")
        for spec in self.inputs.specs:
            promotable, result = self._promotable(spec.name), self._probe_result(spec, node)
            resource = SubElement(
                lrm,
                "lrm_resource",
                {
                    "id": spec.name,
                    "class": "ocf",
                    "provider": "pacemaker",
                    "type": "Stateful" if promotable else "Dummy",
                },
            )
            key = MAGIC.format(result=result)
            SubElement(
                resource,
                "lrm_rsc_op",
                {
                    "id": f"{spec.name}_last_0",
                    "operation_key": f"{spec.name}_monitor_0",
                    "operation": "monitor",
                    "crm_feature_set": FEATURES,
                    "transition-key": key,
                    "transition-magic": f"0:{result};{key}",
                    "call-id": "1",
                    "rc-code": result,
                    "op-status": "0",
                    "interval": "0",
                },
            )

    def _probe_result(self, spec: GroupSpec, node: NodeName) -> str:
        """Return the OCF exit code of the probe. Replicas run on all nodes that are not banned."""
        state = self.inputs.groups.get(spec.name, UNPLACED)
        if node in state.up:
            return PROMOTED if self._promotable(spec.name) else STARTED
        idle = (
            not self._promotable(spec.name)
            or node not in spec.nodes
            or node in state.bans
            or self.inputs.nodes[node].ban is not None
        )
        return STOPPED if idle else STARTED


def _parse_locations(inputs: PlacementInput, output: str) -> Locations:
    """Parse the final cluster status. The XML output would omit the nodes of clone instances."""
    locations: dict[GroupName, tuple[NodeName, ...]] = {spec.name: () for spec in inputs.specs}
    name = ""
    for line in output.rpartition("Revised Cluster Status:")[2].splitlines():
        if match := CLONE.search(line):
            name = match[1]
        elif match := INSTANCES.search(line):
            wanted = "Promoted" if is_promotable(inputs, name) else "Started"
            if match[1] == wanted:
                locations[name] = tuple(sorted(match[2].split()))
        elif match := PRIMITIVE.search(line):
            locations[match[1]] = (match[2],)
    return locations
