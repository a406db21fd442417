"""Drills appear in the availability report, from which the dashboard takes them too."""

import pytest
from msgspec.structs import replace

from hamgr.model.drill import DrillFault, DrillKind, DrillResult, DrillState
from hamgr.web.monitoring import presentation
from hamgr.web.monitoring.report import build_report
from hamgr.web.monitoring.store import MonitoringStore

pytestmark = pytest.mark.quick


def test_report_has_the_final_result_of_the_drills_in_its_period(tmp_path):
    fault = DrillFault(kind=DrillKind.ISOLATE, group="web", node="n2")
    started = DrillResult(id="1", at=1000.0, by="<op>", fault=fault, observer="n1", probe="ping")
    finished = replace(started, state=DrillState.PASSED, outage_s=0.4)
    store = MonitoringStore(tmp_path)
    store.add_samples(1000, ["web"], {})
    store.add_drills([replace(started, id="0", at=10.0), started])
    store.add_drills([finished])
    report = build_report(store, 900, 1100)
    store.close()
    assert report.groups[0].drills == (finished,)
    assert "<op>" in presentation.as_text(report)
    assert "&lt;op&gt;" in presentation.as_html(report)
