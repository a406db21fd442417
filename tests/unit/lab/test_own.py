"""Tests of user-defined groups in a lab, and of the test hook's service state."""

from pathlib import Path

import pytest

from hamgr.lab import hook, own
from hamgr.lab.spec import LabSpec

TEXT = """
[group.web]
nodes = ["n1", "n2"]
vips = ["10.77.1.100/24", { address = "fd77:1::100/64", interface = "ring1" }]

[group.lb]
nodes = ["n1"]
mode = "clone"

[[group.lb.service]]
name = "proxy"
start = "{hook}"
stop = ["/bin/rm", "{here}/proxy"]
"""


def test_spec_reads_custom_groups_and_their_addresses() -> None:
    spec = LabSpec(own=TEXT)
    assert spec.faults() == []
    assert (spec.group_names, spec.clones) == (("web",), ("lb",))
    assert spec.vips == spec.vips_of("web") == ("10.77.1.100", "fd77:1::100")


@pytest.mark.parametrize(
    "text, more, reason",
    [
        ("[group", {}, "groups: "),
        ("[node.n1]\n", {}, "tables [group.NAME], and no others"),
        (f"{TEXT}[cluster]\n", {}, "no others"),
        (TEXT, {"groups": 2}, "cannot be combined"),
        (TEXT, {"hooks": True}, "cannot be combined"),
    ],
)
def test_invalid_custom_groups_are_rejected(text: str, more: dict[str, int], reason: str) -> None:
    [fault] = LabSpec(own=text, **more).faults()  # type: ignore[arg-type]
    assert reason in fault


def test_custom_groups_may_include_fence_devices() -> None:
    fences = '[fencing]\nmax_per_hour = 9\n[fence.pdu]\ncommand = "{here}/pdu"\nnodes = ["n1"]\n'
    assert LabSpec(own=TEXT + fences).faults() == []
    [fault] = LabSpec(own=fences).faults()
    assert "it must have tables [group.NAME]" in fault


def test_placeholders_are_expanded() -> None:
    filled = own.expand(TEXT, Path("/run/lab"))
    assert f'{hook.__file__} /run/lab"' in filled and '"/run/lab/here/proxy"' in filled
    assert "{" not in filled.replace("{ address", "")
    assert own.expand("{fence}", Path("/run/lab")).endswith(" -m hamgr.lab.breaker lab")


def test_zookeeper_runs_on_dedicated_nodes_if_there_are_three() -> None:
    assert LabSpec(nodes=6, bystanders=3).servers == ("n4", "n5", "n6")
    assert LabSpec(nodes=3, bystanders=1).servers == ("n1", "n2", "n3")


@pytest.mark.parametrize(
    "actions, runs",
    [
        ("", False),
        ("start", True),
        ("start promote", True),
        ("start promote demote", True),
        ("start promote demote stop", False),
        ("start stop", False),
        ("promote", True),
        ("promote demote", False),
        ("stop", False),
    ],
)
def test_hook_tracks_whether_the_service_is_running(
    tmp_path: Path, actions: str, runs: bool
) -> None:
    for action in actions.split():
        assert hook.update_state(tmp_path, {"group": "g", "service": "s", "action": action}) == ""
    reason = hook.update_state(tmp_path, {"group": "g", "service": "s", "action": "monitor"})
    assert reason == ("" if runs else "the service is not running")
