"""An attacker without the key replays heartbeats to a node other than their recipient."""

import pytest

from hamgr.engine.engine import Engine
from hamgr.model import effects as fx
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import PLAN
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import HEARTBEAT_LATENCY, NODES, SPEC, WIRE, Cluster

pytestmark = pytest.mark.quick


class RedirectingCluster(Cluster):
    """Also delivers the datagrams from `source` to `recipient` to `victim`.

    The attacker withholds heartbeats that mention a higher epoch, because those would stop the
    victim.
    """

    def __init__(self, source: str, recipient: str, victim: str) -> None:
        super().__init__(SPEC)
        self.source, self.recipient, self.victim = source, recipient, victim
        self.redirects = False
        self.accepted = 0

    def _carry_out(self, node: str, engine: Engine, effect: fx.Effect) -> None:
        super()._carry_out(node, engine, effect)
        if (
            isinstance(effect, fx.SendHeartbeat)
            and self.redirects
            and ((node, effect.to) == (self.source, self.recipient))
        ):
            self._redirect(effect.heartbeat)

    def _redirect(self, heartbeat: Heartbeat) -> None:
        if any(report.epoch > 1 for report in heartbeat.groups) or any(
            epoch > 1 for _, epoch in heartbeat.epochs
        ):
            return
        decoded = WIRE.decode(WIRE.encode(heartbeat, self.recipient), self.victim)
        if isinstance(decoded, Heartbeat):
            self.accepted += 1
            event = HeartbeatReceived(heartbeat=decoded)
            self.after(HEARTBEAT_LATENCY, lambda: self.deliver(self.victim, event))


@pytest.mark.parametrize("recipient, source", [("n2", "n3"), ("n3", "n2")])
def test_redirected_acks_do_not_keep_isolated_holder_active(recipient: str, source: str) -> None:
    cluster = RedirectingCluster(source, recipient, "n1")
    for node in NODES:
        cluster.boot(node)
    cluster.advance(4 * SECOND)
    assert cluster.tree[PLAN][0].groups["crm"].holder.node == "n1"
    for other in ("n2", "n3"):
        cluster.cuts |= {("n1", other), (other, "n1")}
    cluster.offline.add("n1")
    cluster.redirects = True
    active = []
    for _ in range(1500):
        cluster.advance(MILLISECOND)
        active.append(
            [
                node
                for node, engine in cluster.engines.items()
                if engine.controller.groups["crm"].local.is_active
            ]
        )
    assert cluster.accepted == 0
    assert max(map(len, active)) == 1
    assert active[-1] != ["n1"], "the isolated holder must stop"
