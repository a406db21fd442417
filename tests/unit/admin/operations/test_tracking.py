"""The submission of an operation."""

from pathlib import Path

import pytest

from hamgr.admin.operations import tracking
from hamgr.admin.operations.groups import StopGroup
from hamgr.client import agent
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("lost_writes", [0, 2])
def test_operation_is_stored_once_despite_lost_writes(start, monkeypatch, lost_writes) -> None:
    cluster, commands = start(), []

    def command(*arguments):
        commands.append(arguments)
        if len(commands) > lost_writes:
            cluster.command(*arguments)
        cluster.advance(int(tracking.SUBMIT_S * SECOND))

    monkeypatch.setattr(agent, "run", command)
    report = tracking.begin(Path(), StopGroup("crm").as_operation(20))
    assert cluster.request(report.id).state == "open" and len(commands) == lost_writes + 1
