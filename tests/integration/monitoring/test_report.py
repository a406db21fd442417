"""The availability report, compared with what a client of the VIP experienced."""

import json
import logging
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from hamgr.model.types import MILLISECOND, SECOND
from tests.integration.field.support import INTERVAL, WAIT_S, wait_until
from tests.integration.monitoring.web_lab import GROUPS, WebLab, web_lab
from tests.lab.spec import GROUP, VIP

pytestmark = pytest.mark.nightly


log = logging.getLogger(__name__)

KINDS = (
    *("crash", "kill_agent", "freeze", "stop_agent"),
    *("isolate", "switchover") * 3,
) * 2
VIP_ONLY = f'[group.{GROUP}]\nnodes = ["n1", "n2", "n3"]\nvips = ["{VIP}/24"]\n'


def group_report(web: WebLab, node: str, since: float, until: float) -> dict[str, Any]:
    state_dir = web.lab.nodes[node].web_state_dir
    period = (f"--{name}={_iso(at)}" for name, at in (("since", since), ("until", until)))
    result = web.lab.hamgr(node, "report", "--json", f"--state-dir={state_dir}", *period)
    assert result.returncode == 0, result.stderr
    group: dict[str, Any] = json.loads(result.stdout)["groups"][0]
    return group


@pytest.fixture
def web(tables: str, tmp_path: Path) -> Iterator[WebLab]:
    with web_lab(tmp_path, tables) as started:
        started.heal()
        yield started


@pytest.mark.parametrize(
    ("tables", "kinds"),
    [
        pytest.param(GROUPS, KINDS, id="service"),
        pytest.param(VIP_ONLY, ("crash", "isolate", "switchover", "stop_agent"), id="VIP only"),
    ],
)
def test_downtime_agrees_with_a_client_even_after_the_loss_of_a_node(
    web: WebLab, kinds: tuple[str, ...], record_property: Callable[[str, object], None]
) -> None:
    with web.lab.probe() as client:
        client.wait_served(WAIT_S)
        time.sleep(1)  # The period of the report begins with a whole second.
        since = time.time()
        for kind in kinds:
            holder = web.holder()
            if kind == "switchover":
                assert web.lab.hamgr(holder, "switchover", GROUP, "--yes").returncode == 0
            else:
                getattr(web.lab, kind)(holder)
            client.wait_served(WAIT_S, other_than=[holder])
            web.lab.heal()
            web.lab.wait_settled()
            web.lab.nodes[holder].start_web()
            log.info("recovered from %s of %s", kind, holder)
        time.sleep(1)  # It also ends with one, which must be after the last fault.
        until = time.time()
        gaps = client.finish().gaps(longer_than=INTERVAL)
    # A pause of the busy test machine is no outage, so only changes of the node count.
    experienced_s = sum(gap.ms for gap in gaps if gap.before != gap.after) * MILLISECOND / SECOND
    tolerance_s = max(len(kinds) * INTERVAL / SECOND, experienced_s / 10)

    wait_until(
        lambda: all(group_report(web, n, since, until)["unknown_s"] < 1 for n in ("n2", "n3")),
        "complete data",
    )
    web.lab.crash("n1")
    for node in ("n2", "n3"):
        report = group_report(web, node, since, until)
        record_property(f"downtime_s_{node}", (report["down_s"], experienced_s))
        assert abs(report["down_s"] - experienced_s) <= tolerance_s
        assert report["down_s"] > experienced_s / 2
        assert len(report["failovers"]) >= len(kinds), json.dumps(report["failovers"])
        assert report["failovers_by_cause"]["planned"] == sum(
            map(kinds.count, ("switchover", "stop_agent"))
        )


def _iso(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_s))
