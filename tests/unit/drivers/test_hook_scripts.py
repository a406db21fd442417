"""What a node can and cannot learn from a hook's script without running it."""

import pytest

from hamgr.agent.reconfigure.config_test import examine
from hamgr.agent.rehearsal.program import rehearse
from hamgr.config.load import parse
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.quick

TEXT = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181"]
key_file = "{directory}/key"
[node.n1]
addresses = ["10.0.0.11"]
[group.g]
nodes = ["n1"]
stop_within = "{within}"
service = [{{ name = "a", start = "/bin/sh {directory}/start", stop = "/bin/true" }}]
"""
DOCKER_API = "curl -X POST --unix-socket /run/docker.sock http://localhost/containers/app/start"


def is_refused(directory, line, *, before, after):
    """Change `stop_within` of a hook whose script has this line."""
    (directory / "start").write_text(f"#!/bin/sh\n{line}\n")
    old, new = (parse(TEXT.format(directory=directory, within=each)) for each in (before, after))
    assert old.config is not None, old.errors
    assert new.config is not None, new.errors
    return bool(examine(old.config, new.config, "n1", directory).errors)


@pytest.mark.parametrize(
    "line",
    [
        "docker run -d app",
        "cd / && systemctl start app",
        pytest.param(DOCKER_API, marks=known_limitation("S17")),
    ],
)
def test_work_of_another_daemon_needs_the_time_of_a_cleanup(line, tmp_path):
    assert not is_refused(tmp_path, line, before="60s", after="15s")
    assert not is_refused(tmp_path, line, before="5s", after="6s"), "an old fault blocks no change"
    expect(is_refused(tmp_path, line, before="60s", after="5s"), "the change is refused")


def test_script_that_runs_its_own_program_may_stop_quickly(tmp_path):
    assert not is_refused(tmp_path, "# not docker run\n/bin/app &", before="60s", after="5s")


@pytest.mark.parametrize(
    "line",
    [
        pytest.param("exit 1", marks=known_limitation("S18")),
        "docker run -d app",
    ],
)
def test_rehearsal_reports_a_harmful_edit(line, tmp_path):
    def error(command):
        (tmp_path / "start").write_text(f"#!/bin/sh\n{command}\n")
        text = TEXT.format(directory=tmp_path, within="5s")
        return rehearse(text, "n1", tmp_path)["g/a"].start_error

    assert not error("exit 0")
    expect(error(line), "the script is reported before a failover")
