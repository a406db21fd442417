"""How errors reach the operator."""

import pytest

from hamgr.admin.changes.configuration import ChangeRefused
from hamgr.admin.changes.proposal import require_passed
from hamgr.cli.main import sysexits
from hamgr.control import ChangeStatus

pytestmark = pytest.mark.quick


def test_unhandled_error_is_reported_without_a_traceback(capsys) -> None:
    with pytest.raises(SystemExit) as raised, sysexits():
        raise ChangeRefused("cause", "remedy")
    assert raised.value.code == 3
    assert capsys.readouterr().err == "error: cause; remedy\n"


def test_failed_change_test_has_a_line_for_each_error() -> None:
    both = ChangeStatus(test_error="a / b / c", test_failures=("a / b", "c"))
    results = {"n1": both, "n2": ChangeStatus(test_error="d"), "n3": both, "n4": ChangeStatus()}
    with pytest.raises(ChangeRefused) as raised:
        require_passed(results)
    assert str(raised.value).splitlines()[1:] == ["on n1, n3:", "  a / b", "  c", "on n2:", "  d"]
