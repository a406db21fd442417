"""The table of a job, and the jobs of drivers."""

import pytest
import tomlkit

from hamgr.config.jobs import job_configs
from hamgr.config.load import digest, parse, to_tables
from hamgr.drivers.hook import HookDriver
from hamgr.drivers.settings import JobConfig

pytestmark = pytest.mark.quick


GROUP = """
cluster = { name = "crm", zookeeper = ["zk"], key_file = "/key" }
node.n1.addresses = ["10.0.0.11"]
[group.crm]
nodes = ["n1"]
"""
JOB = '[[group.crm.job]]\nname = "mail"\ncommand = "/bin/true"\n'


def test_a_group_may_have_only_a_job():
    config = parse(GROUP + JOB + 'schedule = "@daily"\ntime_zone = "Asia/Tokyo"').config
    assert [job.schedule for job in job_configs(config)] == ["@daily"]
    assert parse(tomlkit.dumps(to_tables(config, defaults=True))).config.group == config.group


@pytest.mark.parametrize(
    "line",
    [
        'schedule = "61 * * * *"',
        'schedule = "0 0 31 2 *"',
        'schedule = "daily"',
        'schedule = "every 0s"',
        "schedule = 5",
        'time_zone = "../../etc/passwd"',
        'time_zone = "Europe"',
        "catch_up = true",
        'user = ""',
        'secrets.password = "hunter2"',
        'environment."A=B" = "c"',
    ],
)
def test_an_error_names_its_line(line):
    assert [error.line for error in parse(GROUP + JOB + line).errors] == [9]


@pytest.mark.parametrize("job", [JOB, JOB.replace("/bin/true", "/bin/docker run a") + 'user = "a"'])
def test_unsafe_job_is_accepted_only_if_it_has_been_applied(job):
    applied = parse(GROUP + job)
    assert applied.config is not None and applied.warnings
    assert parse(GROUP + job).as_proposal().errors
    assert not parse(f"{GROUP}priority = 1\n{job}").as_proposal(applied).errors


def test_naming_root_keeps_the_digest_of_an_older_version():
    named = parse(GROUP + JOB + 'user = "root"').as_proposal()
    assert digest(named.config) == digest(parse(GROUP + JOB).config)


def test_a_clone_cannot_have_a_job():
    assert "group.crm.mode" in [e.key for e in parse(f'{GROUP}mode = "clone"\n{JOB}').errors]


def test_the_job_of_a_driver_reserves_its_name(monkeypatch):
    implied = JobConfig(group="crm", name="mail", command=("/bin/true",))
    monkeypatch.setattr(HookDriver, "jobs", lambda service: [implied])
    text = GROUP + 'service = [{ name = "a", start = "/bin/true", stop = "/bin/true" }]\n'
    assert job_configs(parse(text).config) == (implied,)
    assert parse(text + JOB).errors
