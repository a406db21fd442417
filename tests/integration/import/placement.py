"""Compares the placement of an imported configuration with that of Pacemaker's scheduler.

Both start from the CIB's status: the available nodes, the running resources and the promotion
scores. Other parts of the status, such as failures, are not passed to hamgr.
"""

import os
import re
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path
from tempfile import TemporaryDirectory

from hamgr.config.load import cluster_spec, parse
from hamgr.model.spec import FORBIDDEN, MANDATORY, GroupSpec
from hamgr.placement.model import Ban, GroupState, NodeInputs, PlacementInput
from tests.integration.pacemaker.differences import hamgr_locations

IDENTICAL = "identical"
OTHER_NODES = "the same groups run, on other nodes"
OTHER_GROUPS = "other groups run"
_ORIGIN = re.compile(r'^# (?:primitive|group|clone|master) (\S+) .*\n\[group\."?([^"\]]+)', re.M)
_FAR_FUTURE = 10**15


def compare(cib: Path, text: str) -> str:
    """Return how the placements relate. `text` is the import of `cib`."""
    config = parse(text).config
    assert config is not None
    specs = cluster_spec(config).groups
    ids = {name: resource for resource, name in _ORIGIN.findall(text)}
    with TemporaryDirectory() as scratch:
        output = Path(scratch, "after.xml")
        _run(scratch, "crm_simulate", "--simulate", "-x", str(cib), "--save-output", str(output))
        before, after = (
            ET.fromstring(_run(scratch, "crm_mon", "--output-as=xml", "-r", f"--xml-file={file}"))
            for file in (cib, output)
        )
    usable = {
        node.get("name")
        for node in after.iterfind("nodes/node[@online='true'][@standby='false']")
        if node.get("shutdown") != "true"
    }
    groups = {}
    for spec in specs:
        up = tuple(node for node in _nodes(before, ids[spec.name], spec) if node in usable)
        groups[spec.name] = GroupState(
            holder=up[0] if up and not spec.clone else "",
            up=up if spec.clone else up[:1],
            scores=_promotion_scores(cib, before, ids[spec.name], spec),
            eligible_since=dict.fromkeys(spec.nodes, 0),
        )
    nodes = {name: NodeInputs(ban=None if name in usable else Ban("down")) for name in config.node}
    ours = hamgr_locations(PlacementInput(now=_FAR_FUTURE, specs=specs, nodes=nodes, groups=groups))
    theirs = {spec.name: _nodes(after, ids[spec.name], spec) for spec in specs}
    if ours == theirs:
        return IDENTICAL
    is_same_count = all(len(ours[name]) == len(theirs[name]) for name in ours)
    return OTHER_NODES if is_same_count else OTHER_GROUPS


def _run(scratch: str, *command: str) -> str:
    environment = {**os.environ, "CIB_shadow_dir": scratch, "TZ": "UTC"}
    return subprocess.run(
        command, env=environment, capture_output=True, check=True, text=True
    ).stdout


def _is_promotable(spec: GroupSpec) -> bool:
    return any(service.promotable for service in spec.services)


def _primitives(status: ET.Element, resource: str) -> list[ET.Element]:
    tops = [item for item in status.iterfind("resources/*") if item.get("id") == resource]
    return [primitive for top in tops for primitive in top.iter("resource")]


def _nodes(status: ET.Element, resource: str, spec: GroupSpec) -> tuple[str, ...]:
    """Return the nodes on which a resource is started or, if it is promotable, promoted."""
    roles = ("Promoted", "Master") if _is_promotable(spec) else ("Started",)
    active = [item for item in _primitives(status, resource) if item.get("role") in roles]
    return tuple(sorted({node.attrib["name"] for item in active for node in item.iter("node")}))


def _promotion_scores(
    cib: Path, status: ET.Element, resource: str, spec: GroupSpec
) -> dict[str, int]:
    """Return each node's promotion score. Like Pacemaker, the OCF driver promotes none without."""
    if not _is_promotable(spec):
        return {}
    names = {f"master-{item.attrib['id'].split(':')[0]}" for item in _primitives(status, resource)}
    scores = dict.fromkeys(spec.nodes, -1)
    root = ET.parse(cib).getroot()
    for node in (*root.iter("node"), *root.iter("node_state")):
        for pair in node.iter("nvpair"):
            if pair.attrib["name"].split(":")[0] in names:
                value = pair.get("value", "0").upper().replace("INFINITY", str(MANDATORY))
                scores[node.attrib["uname"]] = max(int(value), FORBIDDEN)
    return scores
