"""The shipped CRM example keeps accepting opportunities, and loses none."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.balancers.cluster import wait_pool
from tests.integration.postgresql.crm import UNIT, Crm, running_crm

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def crm() -> Iterator[Crm]:
    with running_crm("crm", interval_ms=400) as crm:
        crm.write()
        crm.cluster.write()
        yield crm


@contextmanager
def checked(crm: Crm) -> Iterator[None]:
    """Assert that the CRM works after the block's fault, and has lost nothing after its end."""
    (client,) = crm.writers
    crm.cluster.wait_writing(client)
    began = time.monotonic_ns()
    with crm.cluster.checked():
        yield
        crm.cluster.wait_writing(client)
        log.info("longest gap between opportunities: %.3f s", client.longest_gap_s(began))
    assert crm.lost() == []


def server_pid(crm: Crm, node: str) -> str:
    return crm.lab.output(node, ["systemctl", "show", "--property=MainPID", UNIT])


def test_power_cut_of_the_primary_restarts_no_other_server(crm: Crm) -> None:
    before = {node: server_pid(crm, node) for node in crm.cluster.replicas()}
    with checked(crm):
        crm.lab.crash(crm.cluster.primary())
    assert {node: server_pid(crm, node) for node in before} == before


def test_broken_server_leaves_the_pool_and_moves_nothing(crm: Crm) -> None:
    primary = crm.cluster.primary()
    if crm.web_node() != primary:
        crm.cluster.hamgr(primary, "switchover", "web", "--to", primary, "--yes")
    settings = crm.settings(primary) / "password"
    hidden = settings.with_suffix(".hidden")
    with checked(crm):
        settings.rename(hidden)
        crm.lab.output(primary, ["systemctl", "kill", "--signal=KILL", UNIT])
        wait_pool(crm.lab, primary, "tryton", *crm.cluster.replicas())
        hidden.rename(settings)
        crm.lab.output(primary, ["systemctl", "reset-failed", UNIT])
        crm.cluster.hamgr(primary, "clear", "tryton", "--yes")
    assert crm.cluster.primary() == crm.web_node() == primary


def test_busy_server_reconnects_when_only_the_database_moves(crm: Crm) -> None:
    primary = crm.cluster.primary()
    if crm.web_node() == primary:
        crm.cluster.hamgr(primary, "switchover", "web", "--yes")
    web = crm.web_node()
    with checked(crm):
        crm.lab.crash(primary)
    assert crm.web_node() == web
