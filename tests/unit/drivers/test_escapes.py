"""An exclusive service whose processes leave its control group is refused (rule 14.7)."""

import asyncio

import pytest

from hamgr.config.load import parse
from hamgr.drivers.systemd import diagnostics
from tests.support.drivers import systemd_driver
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick

ESCAPING = [
    "/usr/bin/docker run --rm app",
    "/usr/bin/docker --host unix:///a -D container start -a app",
    "/usr/bin/docker compose -f /srv/app.yml up",
    "/usr/bin/docker-compose up",
    "/usr/bin/docker run --cgroups=split app",
    "/usr/bin/podman run --cgroups=no-conmon app",
    "/usr/bin/podman start app",
    "/bin/sh -c exec docker run app",
    "/usr/bin/systemd-run --wait /bin/app",
    "/bin/systemctl --wait start app",
]
STAYING = [
    "/usr/bin/sudo su - app -c /bin/app",
    "/usr/bin/env -i /bin/su app -c /bin/app",
    "/bin/su - app -c /bin/app",
    "/sbin/runuser -l app -c /bin/app",
    "/usr/bin/sudo -u app /bin/app",
    "/usr/bin/podman run --rm -d --cgroups=disabled app",
    "/usr/bin/podman --log-level warn run --cgroups split app",
    "/usr/bin/dockerd --data-root /srv/docker",
    "/opt/docker/app run",
    "/sbin/runuser -u app /bin/app",
    "/bin/app --issue su-1",
]


def errors(monkeypatch, unit="a.service", **properties):
    def systemctl(*arguments):
        name = arguments[2].removeprefix("--property=")
        is_meant = (arguments[-1] == "a.service") != (name == "Triggers")
        return properties.get(name, "") if is_meant else ""

    monkeypatch.setattr(diagnostics, "_systemctl", systemctl)
    return list(diagnostics.diagnose_escapes(("g", "a"), unit))


@pytest.mark.parametrize("command", ESCAPING + STAYING)
def test_command_of_a_unit(command, monkeypatch, tmp_path):
    shown = f"{{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no }}"
    assert bool(errors(monkeypatch, ExecStart=shown)) is (command in ESCAPING)

    async def reported():
        driver = systemd_driver({("g", "a"): "a.service"}, print, directory=tmp_path)
        driver._units["a.service"].update({"ExecStart": [["", command.split(), False]]})
        return driver.kill_obstacle()

    assert bool(asyncio.run(reported())) is (command in ESCAPING)


def test_other_ways_out_of_a_unit(monkeypatch, tmp_path):
    assert errors(monkeypatch, "a.timer", Triggers="a.service", ExecStart=ESCAPING[0])
    created = "/usr/bin/podman create --cgroups=split app"
    assert not errors(monkeypatch, ExecStartPre=created, ExecStart="/usr/bin/podman start -a app")
    script = tmp_path / "run"
    script.write_text("#!/bin/sh\n# not docker run\nexec podman run \\\n --cgroups=split app\n")
    assert not errors(monkeypatch, ExecStart=f"{{ path={script} ; }}")
    script.write_text("#!/bin/sh\nexec docker \\\n run app\n")
    assert errors(monkeypatch, ExecStart=f"{{ path={script} ; }}")


@pytest.mark.parametrize(
    ("line", "escapes"),
    [
        ('sudo su - odoo -c "/opt/odoo/odoo-bin"', False),
        ('su - odoo -c "/opt/odoo/odoo-bin"', False),
        ("  start) cd /opt && exec /bin/systemd-run app;;", True),
        ("systemd-run \\\n app", True),
        ("exec runuser -u app app", False),
        ("# systemd-run app", False),
        ('echo "run su or systemctl start app"', False),
    ],
)
def test_script_of_a_unit(line, escapes, monkeypatch, tmp_path):
    (tmp_path / "run").write_text(f"#!/bin/sh\n{line}\n")
    assert bool(errors(monkeypatch, ExecStart=f"{{ path={tmp_path}/run ; }}")) is escapes


@pytest.mark.parametrize("command", ESCAPING + STAYING)
def test_command_of_a_job(command):
    job = f'job = [{{ name = "a", user = "root", command = "{command}" }}]'
    parsed = parse(f'{GOOD}\n[group.g]\nnodes = ["n1"]\n{job}\n')
    assert parsed.config is not None, parsed.errors
    assert bool(parsed.as_proposal().errors) is (command in ESCAPING)


@pytest.mark.parametrize(
    "keys",
    [
        'start = "/usr/bin/docker start a", stop = "/usr/bin/docker stop a"',
        'driver = "ocf", agent = "ocf:heartbeat:docker"',
    ],
)
@pytest.mark.parametrize(("within", "is_refused"), [("5s", True), ("60s", False)])
def test_stop_command_needs_the_time_of_a_cleanup(keys, within, is_refused):
    group = f'\n[group.g]\nnodes = ["n1"]\nstop_within = "{within}"\n'
    parsed = parse(f'{GOOD}{group}service = [{{ name = "a", {keys} }}]\n')
    assert parsed.config is not None, parsed.errors
    assert bool(parsed.as_proposal().errors) is is_refused
