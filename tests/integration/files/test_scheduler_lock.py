"""The generated scripts keep a new server behind the scheduler of another node."""

import subprocess

import pytest

from hamgr.app.node import caches, scheduler_lock
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.application import Application
from tests.integration.files.loopback import PATH, USER, running_volume
from tests.unit.config.applications import MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.nightly

PROFILE = f"""single_server = true
commands.version = "/bin/serve --version"
user = "{USER}"
directory.data.path = "/opt/crm/data"
scheduler.cron = {{ command = "/bin/cron", schedule = "* * * * *" }}
{MINIMAL}"""


def test_server_waits_for_a_scheduler_but_not_for_ever(tmp_path, monkeypatch):
    config = valid(stored_text(f'{TABLE}files.mount = "{PATH}"\n', PROFILE))
    app = config.applications["crm"]
    monkeypatch.setattr(Application, "home", f"{PATH}/data")
    monkeypatch.setattr(Application, "directory", str(tmp_path))
    (tmp_path / "environment").touch()
    files = generated_files(app, AppSecrets())
    before_server = files[caches.script_file(app)].text

    def scheduler(node, script):
        argv = ["sh", "-c", files[app.launcher()].text, "sh", "sh", "-c", f"echo; {script}"]
        variables = dict(config.group["crm-jobs"].job[0].environment)
        with node.entered():
            process = subprocess.Popen(
                argv, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
        assert process.stdout.readline()
        return process

    with running_volume() as (old, new, _):
        with scheduler(old, "sleep 3; touch last"):
            new.run(before_server)
            assert (new.mount / "data/last").exists()
        with scheduler(old, "cat") as endless:
            new.run(before_server)
            assert endless.poll() is None
        lock = scheduler_lock.lock_file(app)
        old.run(f"chmod 0 {lock}")
        with scheduler(old, "true"):
            new.run(before_server)
