"""The availability report, compared with what a client of the VIP experienced."""

import json
import logging
import time
from collections.abc import Callable
from typing import Any

from hamgr.lab.spec import GROUP
from hamgr.model.types import MILLISECOND, SECOND
from tests.integration.field.support import INTERVAL, WAIT_S, wait_until
from tests.integration.monitoring.web_lab import WebLab

log = logging.getLogger(__name__)

KINDS = (
    *("crash", "kill_agent", "freeze", "stop_agent"),
    *("isolate", "switchover") * 3,
) * 2
FAULTS = len(KINDS)


def group_report(web: WebLab, node: str, since: float, until: float) -> dict[str, Any]:
    state_dir = web.lab.nodes[node].web_state_dir
    period = (f"--{name}={_iso(at)}" for name, at in (("since", since), ("until", until)))
    result = web.lab.hamgr(node, "report", "--json", f"--state-dir={state_dir}", *period)
    assert result.returncode == 0, result.stderr
    group: dict[str, Any] = json.loads(result.stdout)["groups"][0]
    return group


def test_downtime_agrees_with_a_client_even_after_the_loss_of_a_node(
    web: WebLab, record_property: Callable[[str, object], None]
) -> None:
    with web.lab.probe() as client:
        client.wait_served(WAIT_S)
        time.sleep(1)  # The period of the report begins with a whole second.
        since = time.time()
        for kind in KINDS:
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
        until = time.time()
        gaps = client.finish().gaps(longer_than=INTERVAL)
    # A pause of the busy test machine is no outage, so only changes of the node count.
    experienced_s = sum(gap.ms for gap in gaps if gap.before != gap.after) * MILLISECOND / SECOND
    tolerance_s = max(FAULTS * INTERVAL / SECOND, experienced_s / 10)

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
        assert len(report["failovers"]) >= FAULTS
        assert report["failovers_by_cause"]["planned"] == sum(
            map(KINDS.count, ("switchover", "stop_agent"))
        )


def _iso(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_s))
