"""Tests of user-defined groups in a lab, and of the test hook's service state."""

from pathlib import Path

import pytest

from tests.lab import hook, user_groups
from tests.lab.spec import LabSpec

pytestmark = pytest.mark.quick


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
    spec = LabSpec(custom_groups=TEXT)
    assert spec.validate() == []
    assert (spec.group_names, spec.clones) == (("web",), ("lb",))
    assert spec.vips == spec.vips_of("web") == ("10.77.1.100", "fd77:1::100")


@pytest.mark.parametrize(
    "text, more, reason",
    [
        ("[group", {}, "groups: "),
        ("[node.n1]\n", {}, "at least one [group.NAME] table"),
        (f"{TEXT}[cluster]\n", {}, "none of the tables"),
        (TEXT, {"groups": 2}, "cannot be combined"),
        (TEXT, {"hooks": True}, "cannot be combined"),
    ],
)
def test_invalid_custom_groups_are_rejected(text: str, more: dict[str, int], reason: str) -> None:
    [error] = LabSpec(custom_groups=text, **more).validate()  # type: ignore[arg-type]
    assert reason in error


def test_custom_groups_may_include_fence_devices() -> None:
    fences = '[fencing]\nmax_per_hour = 9\n[fence.pdu]\ncommand = "{here}/pdu"\nnodes = ["n1"]\n'
    assert LabSpec(custom_groups=TEXT + fences).validate() == []
    [error] = LabSpec(custom_groups=fences).validate()
    assert "at least one [group.NAME] table" in error


def test_placeholders_are_expanded() -> None:
    expanded = user_groups.expand(TEXT, Path("/run/lab"))
    assert f'{hook.__file__} /run/lab"' in expanded and '"/run/lab/here/proxy"' in expanded
    assert "{" not in expanded.replace("{ address", "")
    assert user_groups.expand("{fence}", Path("/run/lab")).endswith(
        " -m tests.lab.fence_command lab"
    )


def test_zookeeper_runs_on_dedicated_nodes_if_there_are_three() -> None:
    assert LabSpec(nodes=6, non_members=3).servers == ("n4", "n5", "n6")
    assert LabSpec(nodes=3, non_members=1).servers == ("n1", "n2", "n3")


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
