"""The advice for nodes that a single server has left because it failed its check (rule 12.25)."""

import pytest
from msgspec.structs import replace

from hamgr.cli.overview import cause_lines
from hamgr.control import Timeline
from hamgr.model.types import CheckState
from hamgr.ports import CheckStatus
from hamgr.status.build import build_status
from hamgr.status.causes import by_cause
from hamgr.status.inputs import StatusInputs
from tests.support.dashboard.scenes import SCENES

pytestmark = pytest.mark.quick


def test_status_on_a_narrow_terminal_advises_a_switchover_to_each_node():
    agent = SCENES["app"].status(1.9e9, 30, Timeline())
    inputs = StatusInputs.from_agent(agent)
    groups = [replace(g, clone=False) if g.name == "crm-app" else g for g in inputs.spec.groups]
    passing = CheckStatus(
        name="crm-health",
        kind="http",
        group="crm-app",
        service="web",
        state=CheckState.PASSING,
        selects_backends=True,
    )
    failing = replace(passing, state=CheckState.FAILING, last_error="HTTP status 500")
    inputs = replace(
        inputs,
        spec=replace(inputs.spec, groups=tuple(groups)),
        agent=replace(agent, checks=(passing,)),
        peers={node: replace(each, checks=(failing,)) for node, each in inputs.peers.items()},
    )
    [cause] = by_cause([p for p in build_status(inputs).problems if p.code == "check_failing"])
    text = " ".join(word for line in cause_lines(cause, 80) for word in line.plain.split())
    advised = [node for node in inputs.agents if f"hamgr switchover crm-app --to {node}" in text]
    assert advised == [*inputs.peers], text
