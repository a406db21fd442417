"""The row `encryption` compares with the right configuration, and cancels the machine's load."""

from pathlib import Path

import pytest

from hamgr.drivers.balancer.haproxy import Haproxy
from hamgr.drivers.balancer.messages import BalancerSetup, SharedQueue
from hamgr.drivers.balancer.pool import candidates
from hamgr.drivers.settings import BackendGroup
from hamgr.model.types import NodeName
from tests.bench.app.encryption import figures
from tests.bench.app.tls_switch import without_tls
from tests.support.peer_files import write_peer_files

pytestmark = pytest.mark.ci
QUEUE = {"max_requests": 2, "queue_port": 7509}
ROUTES = {"routes": [{"path": "/socket", "port": 7507}]}


@pytest.mark.parametrize("keys", [{"protocol": "tcp"}, QUEUE, QUEUE | ROUTES])
def test_edited_configuration_is_that_of_a_proxy_without_tls(keys, tmp_path: Path) -> None:
    def rendered(files: dict[str, str]) -> str:
        addresses = {NodeName("n1"): ("10.0.0.11",), NodeName("n2"): ("10.0.0.12",)}
        group = BackendGroup(name="app", addresses=dict(addresses), clone=True)
        backends = {"group": "app", "port": 7506}
        setup = BalancerSetup(
            name="web",
            provider="",
            settings={"listen": "127.0.0.1:80", "user": "root", "backends": backends}
            | keys
            | files,
            node=NodeName("n1"),
            group=group,
            directory=str(tmp_path),
            queue=SharedQueue(peers={NodeName("n2"): "10.0.0.12"}),
        )
        proxy = Haproxy(setup)
        lines = proxy.render(candidates(proxy.settings.backends, group)).splitlines()
        return "\n".join(line.rstrip() for line in lines if not line.lstrip().startswith("#"))

    encrypted = rendered(write_peer_files(tmp_path))
    assert without_tls(encrypted) == rendered({}) != encrypted


def test_load_that_slows_both_turns_of_a_pair_does_not_count() -> None:
    plain = [{"Page": [10.0] * 9}, {"Page": [50.0]}]
    encrypted = [{"Page": [12.0]}, {"Page": [60.0] * 9}]
    *_, added, error = figures(plain, encrypted)
    assert (added.value, error.value) == pytest.approx((20, 0))
