"""A worker chooses the command of its unit, but must not gain root with it."""

import asyncio
from unittest.mock import Mock

import pytest

from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Profile, Unit, UnitError

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("program", "is_sent"),
    [
        ("/usr/lib/postgresql/15/bin/postgres", True),
        ("/opt/mysql-8.4+1/my bin/mysqld", True),
        *((each, False) for each in ("+sh", "!sh", "-+sh", "/a$ b ; +sh", "/a\nUser=root", "")),
    ],
)
def test_unit_file_syntax_in_a_program_never_reaches_systemd(
    tmp_path, monkeypatch, program, is_sent
):
    client = Mock(side_effect=UnitError)
    monkeypatch.setattr(jobs, "SystemdClient", client)
    unit = Unit(name="a", profile=Profile(user="daemon", port=1), cgroup="a", run_dir=str(tmp_path))
    with pytest.raises(UnitError):
        asyncio.run(jobs.start(unit, [program, "-c", "id"]))
    assert client.called == is_sent
