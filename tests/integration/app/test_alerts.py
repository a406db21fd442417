"""Planned work raises no alert, and a fault is reported briefly. The tests share one cluster."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import CLIENT_ADDRESS, STORAGE, Node, wait_for
from tests.lab import netns
from tests.soak import health
from tests.soak.database import WEBHOOK_PORT
from tests.unit.web.monitoring.receivers import titles, webhook

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

DELIVERY_S = 5


@pytest.fixture(scope="module")
def app() -> Iterator[App]:
    with formed_cluster(PRODUCTS["wordpress"]) as cluster:
        yield cluster.app


@pytest.fixture(scope="module", autouse=True)
def notices(app: App) -> list[Any]:
    """Install the application, and return what the receiver of alerts has got."""
    site = app.cluster.site
    site["n1"].write("receivers", f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/\n", 0o600)
    with netns.entered(site.switch):
        inbox = app.cluster.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT)))
    app.install("--alerts receivers")
    app.cluster.wait_healthy()
    return inbox.received


def status(node: Node) -> Any:
    return json.loads(wait_for(lambda: health.request(node, "/api/v1/status"), "the API"))["status"]


def alarms(notices: list[Any]) -> list[str]:
    """Return the titles of all warnings, except those about the speed of a busy test machine."""
    serious = (each for each in titles(*notices) if "warning:" in each or "critical:" in each)
    return [each for each in serious if "anomaly/" not in each]


@contextmanager
def planned(app: App, notices: list[Any]) -> Iterator[None]:
    earlier = len(notices)
    yield
    app.cluster.wait_healthy()
    time.sleep(DELIVERY_S)
    assert not alarms(notices[earlier:]), notices[earlier:]
    last = status(app.cluster.site["n1"])["last_failover"]
    assert last is None or last["cause"] == "planned"


def test_installation_raises_no_alert(notices: list[Any]) -> None:
    assert not alarms(notices)


def test_adding_backups_is_planned(app: App, notices: list[Any]) -> None:
    app.cluster.site["n1"].run(f"mkdir -p {STORAGE}/crm")
    with planned(app, notices):
        app.configure(f"--backup {STORAGE}/crm")
    wait_for(lambda: any("switchover/crm-db" in each for each in titles(*notices)), "the notice")


def test_restart_is_planned(app: App, notices: list[Any]) -> None:
    with planned(app, notices):
        app.cluster.site["n1"].run("hamgr app restart --yes", 900)


def test_reboot_of_the_writer_is_planned(app: App, notices: list[Any]) -> None:
    with planned(app, notices):
        app.holder("db").reboot()


def test_power_cut_just_after_planned_work_is_one_cause(app: App, notices: list[Any]) -> None:
    lost = app.holder("db")
    key = f"node_offline/{lost}"
    earlier = len(notices)
    lost.power_off()

    def has_one_cause() -> bool:
        problems = status(app.cluster.others(lost)[0])["problems"]
        return {each["cause"] or f"{each['code']}/{each['subject']}" for each in problems} == {key}

    wait_for(lambda: any(key in each for each in alarms(notices[earlier:])), "the alert")
    wait_for(has_one_cause, "the end of the failover")
