"""A write that ZooKeeper did not confirm is reported as unknown, not as refused."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.admin.changes.configuration import ChangeRefused, ConfigClient, StateUnknown
from hamgr.client import operator_requests
from hamgr.client.agent import AgentRefused
from hamgr.control import ErrorCode

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("code", "state", "exception"),
    [
        (ErrorCode.OUTCOME_UNKNOWN, "unknown", StateUnknown),
        (ErrorCode.CONFLICT, "refused", ChangeRefused),
    ],
)
def test_error_code_decides_the_result_of_rebuild_and_apply(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    code: ErrorCode,
    state: str,
    exception: type[Exception],
) -> None:
    monkeypatch.setattr("hamgr.client.agent.run", Mock(side_effect=AgentRefused("", code.value)))
    assert operator_requests.rebuild((), tmp_path, print).state == state
    with pytest.raises(exception):
        ConfigClient(tmp_path, tmp_path / "hamgr.toml").write(Mock(), print)
