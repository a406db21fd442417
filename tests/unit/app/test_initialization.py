"""The initialization drops only a database that it has left unfinished."""

import os
import pwd
import re
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hamgr.app.databases.postgresql import LocalPostgresql
from hamgr.app.node import database_client, initialization
from hamgr.app.secrets import AppError
from hamgr.config.apps.table import INITIALIZING
from tests.unit.config.applications import MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

PROFILE = MINIMAL + '[commands]\ninitialize = ["/bin/fill"]\n'


def test_interrupted_attempt_with_another_name_costs_no_data(monkeypatch):
    objects, created = set(), []

    def sql(self, database, script):
        for verb, kind, name in re.findall(r'(CREATE|DROP) (ROLE|DATABASE) "?(\w+)', script):
            (objects.add if verb == "CREATE" else objects.discard)((kind, name))
            created.extend([name] * ((verb, kind) == ("CREATE", "DATABASE")))
        kind = "ROLE" if "pg_roles" in script else "DATABASE"
        return "1" * any((kind, name) in objects for name in re.findall(r"= '(\w+)'", script))

    def install(name, *, is_interrupted=False):
        def run_step(*_):
            if is_interrupted:
                raise AppError("interrupted")

        monkeypatch.setattr(initialization, "run_step", run_step)
        text = stored_text(f'{TABLE}database.name = "{name}"\n', PROFILE, INITIALIZING)
        app = valid(text).applications["crm"]
        with suppress(AppError):
            initialization.initialize(app, LocalPostgresql(app, None), {"database.password": "x"})

    monkeypatch.setattr(LocalPostgresql, "_sql_in", sql)
    monkeypatch.setattr(initialization, "await_pooler", MagicMock())
    install("sales", is_interrupted=True)
    install("sales")
    install("mistake", is_interrupted=True)
    install("sales")
    assert created == ["sales", "sales", "mistake"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_client_of_the_applications_port_has_nothing_of_root(monkeypatch):
    with tempfile.TemporaryDirectory() as directory:
        client = Path(directory, "mariadb")
        client.write_text("#!/bin/sh\necho $(id -u) $(id -G) $SECRET")
        client.chmod(0o755)
        os.chmod(directory, 0o755)
        monkeypatch.setenv("PATH", directory, prepend=":")
        monkeypatch.setenv("SECRET", "of root")
        shown = database_client.query_as_owner(
            MagicMock(user="nobody", database_name="crm"), "", ""
        )
    user = pwd.getpwnam("nobody")
    assert shown == f"{user.pw_uid} {user.pw_gid}"
