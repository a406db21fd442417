"""How managed units interact with the agent's own unit, and with other units."""

import pytest

from hamgr.drivers.systemd import diagnostics
from hamgr.drivers.systemd.diagnostics import query_unit
from hamgr.model.types import ObservedState, ServiceAction
from tests.integration.systemd.systemd_node import ROOT, SystemdNode
from tests.integration.systemd.units import Driver, driven, drop_in, install
from tests.support.drivers import systemd_services

pytestmark = pytest.mark.nightly


FAKE_AGENT = """[Service]
Type=simple
WatchdogSec=0
ExecStart=
ExecStart=/bin/sleep 1000
ExecStop=/bin/sh -c 'touch /run/stopping; until test -e /run/end; do sleep 0.02; done'
ExecStopPost=
"""


@pytest.fixture
def node(tmp_path):
    with SystemdNode(tmp_path) as made:
        made.install("unused", FAKE_AGENT)
        install(made, {name: "ExecStart=/bin/sleep 1000" for name in ("mine", "other", "foreign")})
        made.boot()
        yield made


def test_driver_works_under_the_restrictions_of_the_agent_unit(tmp_path):
    with SystemdNode(tmp_path) as node:
        node.install(
            ROOT / "tests/integration/systemd/units_standin.py", "[Service]\nWatchdogSec=0\n"
        )
        install(node, {"app": "ExecStart=/bin/sleep 1000\nRestart=always"})
        node.boot()
        node.do("systemctl", "start", "hamgr.service")
        assert node.do("systemctl", "is-active", "app.service") == "active"
        assert node.do("systemctl", "show", "--value", "-p", "Restart", "app.service") == "no"
        node.do("systemctl", "stop", "hamgr.service")
        assert node.do("systemctl", "is-active", "app.service", check=False) == "inactive"
        assert node.do("systemctl", "show", "--value", "-p", "Result", "hamgr.service") == "success"
        assert not drop_in(node, "app").exists()
        log = node.do("journalctl", "-q", "-o", "cat", "-u", "hamgr.service")
        for action in (ServiceAction.START, ServiceAction.STOP):
            assert f"action={action!r}, ok=True" in log


def test_shutdown_keeps_managed_units_until_the_agent_stops_them(node):
    async def scenario(harness: Driver) -> None:
        await harness.ctl("start", "hamgr.service", "foreign.service")
        for unit in ("mine", "other"):
            assert (await harness.run("start", unit)).ok
        await harness.ctl("--no-block", "poweroff")
        await harness.appears("stopping")
        while await harness.show("ActiveState", "foreign") != "inactive":
            pass
        assert (await harness.run("monitor", "mine")).ok
        result = await harness.run("stop", "mine")
        assert (result.ok, result.found) == (True, ObservedState.STOPPED)
        assert (await harness.run("monitor", "other")).ok
        assert (await harness.run("stop", "other")).ok
        harness.touch("end")

    driven(node, scenario, "mine", "other")


def test_doctor_finds_units_that_start_automatically(node, monkeypatch):
    monkeypatch.setattr(diagnostics, "BOOTED", node.inside / "run/systemd/system")
    monkeypatch.setattr(
        diagnostics, "_systemctl", lambda *argv: node.do("systemctl", *argv, check=False)
    )
    units = node.root / "etc/systemd/system"
    with (units / "mine.service").open("a") as file:
        file.write("[Install]\nWantedBy=basic.target\n")
    (units / "other.socket").write_text(
        "[Socket]\nListenStream=/run/other\n[Install]\nWantedBy=sockets.target\n"
    )
    (units / "foreign.service.d").mkdir()
    (units / "foreign.service.d/wants.conf").write_text("[Unit]\nUpholds=held.service\n")
    install(node, {"held": "ExecStart=/bin/sleep 1000", "free": "ExecStart=/bin/sleep 1000"})
    node.do("systemctl", "enable", "mine.service", "other.socket")
    node.do("systemctl", "start", "foreign.service")
    names = ("mine", "other", "held", "free", "missing")
    assert [query_unit(f"{name}.service")[1:] for name in names] == [
        ("loaded", "enabled", ("basic.target",), ()),
        ("loaded", "static", (), ("other.socket",)),
        ("loaded", "static", ("foreign.service",), ()),
        ("loaded", "static", (), ()),
        ("not-found", "", (), ()),
    ]


@pytest.mark.parametrize("accept", [False, True])
def test_socket_whose_connections_cannot_be_killed_is_refused_and_reported(
    node, monkeypatch, accept
):
    async def scenario(harness: Driver) -> None:
        harness.units.configure(services)
        await harness.units.start()
        assert ("mine.socket" in (harness.units.kill_obstacle() or "")) == accept
        assert any(harness.units.missing_prerequisites(services)) == accept

    monkeypatch.setattr(diagnostics, "BOOTED", node.inside / "run/systemd/system")
    monkeypatch.setattr(diagnostics, "_systemctl", lambda *argv: node.do("systemctl", *argv))
    text = f"[Socket]\nListenStream=/run/mine\nAccept={accept}\n"
    (node.root / "etc/systemd/system/mine.socket").write_text(text)
    services = systemd_services({("g", "s"): "mine.socket"})
    driven(node, scenario, "other")
