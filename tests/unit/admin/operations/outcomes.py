"""Checks the outcome of an operation."""

from typing import TYPE_CHECKING

from hamgr.admin.operations.procedure import Procedure

if TYPE_CHECKING:
    from tests.unit.admin.operations.conftest import Operated


def done(cluster: "Operated", procedure: Procedure) -> None:
    report = cluster.operate(procedure)
    assert report.state == "done", "\n".join([*cluster.lines[-40:], str(report)])
