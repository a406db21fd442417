"""The revisions through which `hamgr app adopt` goes."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import asdict, replace

from hamgr.agent.reconfigure.config_test import examine, examine_adoption
from hamgr.app.node import old_installation, setup
from hamgr.app.node.old_installation import OldFacts, database_server, verify_directories
from hamgr.app.node.setup import NodeFiles
from hamgr.app.secrets import AppError
from hamgr.config.apps.table import (
    COPYING,
    REMOVED,
    RESTARTING,
    RETURNING,
    RUNNING,
    TESTING,
    StoredAdoption,
)
from hamgr.config.diff import moved_services, unsupported_changes
from hamgr.config.jobs import job_configs
from hamgr.config.load import parse
from hamgr.config.probes import probe_plan
from hamgr.config.schema import Config
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.databases.postgresql import layout
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.runtime.adoption import unit_obstacles
from hamgr.drivers.settings import Diagnosis
from hamgr.model.spec import FORBIDDEN
from hamgr.programs import ProgramResult
from tests.unit.app.adoptions import SINGLE, adopted
from tests.unit.config.applications import COMPLETE, TABLE, stored_text, valid

pytestmark = pytest.mark.quick


def single(stage: str, product: str = "postgresql", table: str = TABLE) -> str:
    return adopted(stored_text(table), replace(SINGLE, product=product), stage)


def assert_applicable(old: Config, new: Config) -> None:
    assert (*unsupported_changes(old, new), *moved_services(old, new)) == ()


@pytest.mark.parametrize("product", ["postgresql", "mariadb"])
def test_old_server_keeps_the_primary_and_the_users_until_the_cutover(product: str) -> None:
    copying, testing, running = (valid(single(s, product)) for s in (COPYING, TESTING, RUNNING))
    assert testing.application("crm").adoption == replace(SINGLE, product=product)
    assert {*testing.group} - {*copying.group} == {"crm-app"}
    assert {*running.group} - {*testing.group} == {"crm-jobs", "crm-proxy", "crm-address"}
    assert testing.group["crm-db"].prefer == {"n1": FORBIDDEN, "n3": FORBIDDEN}
    assert testing.group["crm-app"].nodes == ("n1", "n3")
    assert not running.group["crm-db"].prefer and "n2" in running.group["crm-app"].nodes
    before, after = (asdict(c.group["crm-db"].service[0].settings) for c in (copying, running))
    assert {key for key in before if before[key] != after[key]} <= {"pg_hba"}, "needs no restart"
    assert_applicable(testing, running)


@pytest.mark.parametrize("product", ["postgresql", "mariadb"])
def test_restart_of_the_old_database_waits_for_no_other_member(product: str) -> None:
    restarting, copying = parse(single(RESTARTING, product)).config, valid(single(COPYING, product))
    assert restarting is not None
    assert {name: group.nodes for name, group in restarting.group.items()} == {"crm-db": ("n2",)}
    assert restarting.group["crm-db"].service == copying.group["crm-db"].service
    assert_applicable(restarting, copying)


def test_table_cannot_name_another_database() -> None:
    assert parse(single(RUNNING, table=f'{TABLE}database.name = "other"\n')).errors


def test_optional_directory_exists_only_if_it_was_adopted() -> None:
    profile = COMPLETE.replace("service.queue", "directory.uploads.optional = true\nservice.queue")
    for adoption, expected in ((SINGLE, "true"), (StoredAdoption(), "false")):
        app = valid(adopted(stored_text(), adoption, RUNNING, profile)).application("crm")
        assert app.render("{{uses.uploads}}") == str(app.has_replicated_files).lower() == expected


def test_old_file_is_kept_once(tmp_path: Path) -> None:
    for text in ("old", "generated"):
        (tmp_path / "site.conf").write_text(text)
        NodeFiles("crm", tmp_path).keep_old(["/site.conf", "/missing"])
    assert (tmp_path / "site.conf.before-hamgr").read_text() == "old"


@pytest.mark.parametrize(
    ("product", "is_replica"), [("postgresql", False), ("postgresql", True), ("mariadb", False)]
)
def test_superuser_never_runs_a_query_of_the_profile(
    product: str, is_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The suite app attacks a real server."""
    sample = 'directory.uploads.sample = "SELECT file FROM uploads"\nservice.queue'
    profile, adoption = COMPLETE.replace("service.queue", sample), replace(SINGLE, product=product)
    config, is_confined = valid(adopted(stored_text(), adoption, TESTING, profile)), []

    def run(argv: list[str], **given: Any) -> ProgramResult:
        before, found, _ = given["input"].partition("FROM uploads")
        if found:
            has_login = {"--username=app_crm", "--user=hamgr_query"} & {*argv}
            is_confined.append(bool(has_login) or "SECURITY DEFINER" in before)
        assert "secret" not in " ".join(argv)
        return ProgramResult(argv[0], 0, "ft"[is_replica] * ("in_recovery" in before))

    monkeypatch.setattr("hamgr.programs.run", run)
    app = config.application("crm")
    verify_directories(app, database_server(app), "secret")
    assert is_confined == [True]


def test_new_node_may_have_debians_unit_only_for_an_adopted_mariadb(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unit = {"UnitFileState": "enabled", "MainPID": "7", "Restart": "on-abnormal"}

    def diagnose(service: Any, *_: object) -> list[Diagnosis]:
        obstacles = unit_obstacles("mariadb.service", unit, 7)
        return [Diagnosis(service.key, *each) for each in obstacles]

    monkeypatch.setattr(MariadbDriver, "test_adoption", diagnose)
    monkeypatch.setattr(MariadbDriver, "missing_prerequisites", lambda _: ())
    monkeypatch.setattr(MariadbDriver, "test_user", lambda _: "")
    config = valid(single(RUNNING, "mariadb"))
    assert not examine_adoption(config, "n3").errors
    installed = valid(stored_text(profile=COMPLETE.replace('"postgresql"', '"mariadb"')))
    assert len(examine_adoption(installed, "n3").errors) == 2
    unit["MainPID"] = "8"  # Masking the unit would not end this other manager of the server.
    assert len(examine_adoption(config, "n3").errors) == 1


@pytest.mark.parametrize("product", ["postgresql", "mariadb"])
def test_debians_server_starts_only_after_hamgrs_has_ended(
    product: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    before, config, after = (
        parse(single(s, product)).config for s in (RESTARTING, RETURNING, REMOVED)
    )
    assert before and config and after
    assert not config.group and not job_configs(config) and probe_plan(config)
    assert_applicable(before, config)
    assert_applicable(config, after)
    (tmp_path / "standby.signal").touch()
    (tmp_path / "start.conf").write_text(layout.MANUAL_START)
    (tmp_path / "pg_hba.conf").write_text("# BEGIN hamgr\nlocal all all reject\n# END hamgr\nown\n")
    found = layout.Layout(tmp_path, tmp_path, tmp_path, tmp_path, None)
    monkeypatch.setattr(layout, "find_layout", lambda _: found)
    monkeypatch.setattr("pwd.getpwnam", lambda _: None)
    monkeypatch.setattr(old_installation, "as_user", nullcontext)
    monkeypatch.setattr(old_installation, "UNITS", str(tmp_path))
    monkeypatch.setattr(setup, "ROOT", str(tmp_path))
    started = []

    def is_returned(node: str, state: str, may_delete: bool) -> bool:
        def run(argv: list[str], **_: Any) -> ProgramResult:
            if "start" in argv:
                started.append(argv[-1])
            return ProgramResult(argv[0], 0, f"ActiveState={state}")

        monkeypatch.setattr("hamgr.programs.run", run)
        return setup.set_up(config, node, may_delete=may_delete)["crm"].is_returned

    assert not is_returned("n1", "inactive", may_delete=True)
    assert not is_returned("n2", "inactive", may_delete=False)
    assert not is_returned("n2", "deactivating", may_delete=True)
    assert not started and layout.is_adopted(found)
    assert is_returned("n2", "inactive", may_delete=True)
    assert started[0].startswith(product) and started[1:] == ["old.service"]
    if product == "postgresql":
        texts = {file.name: file.read_text() for file in tmp_path.iterdir()}
        assert texts == {"start.conf": "auto\n", "pg_hba.conf": "own\n"}


@pytest.mark.parametrize(
    ("login", "is_usable"),
    [("redmine/instances/default", True), ("o'neill", False), ('a"b', False), ("a\\", False)],
)
def test_login_is_adopted_unless_it_needs_escaping(
    login: str, is_usable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = SimpleNamespace(logins=lambda *_: [login])
    monkeypatch.setattr(old_installation, "database_server", lambda _: server)
    monkeypatch.setattr(old_installation, "_units", lambda *_: ())
    app = valid(single(COPYING)).application("crm")
    given = OldFacts(directories={}, secret_files={}, login=login)
    with nullcontext() if is_usable else pytest.raises(AppError):
        assert old_installation.with_facts(app, given).adoption.login == login


def test_only_a_generated_file_is_ignored_among_the_old_settings(tmp_path: Path) -> None:
    files = [str(tmp_path / name) for name in ("database.yml", "mail.yml")]
    for file in files:
        Path(file).touch()
    keys = f'adopt.files = ["{tmp_path}/*"]\ntemplates."{files[0]}" = "port: 1\\n"\n'
    profile = f'health = "/"\n{keys}server.web.command = "/bin/serve"\n'
    app = valid(adopted(stored_text(), SINGLE, COPYING, profile)).application("crm")
    given = OldFacts(directories={}, secret_files={})
    assert old_installation.settings_files(app, given, {files[0]}) == files[1:]
    with pytest.raises(AppError, match=r"database\.yml"):
        old_installation.settings_files(app, given, set())


@pytest.mark.parametrize(("key", "is_error"), [("backup.ca_file", False), ("user", True)])
def test_new_node_need_not_have_a_file_that_hamgr_copies(
    key: str, is_error: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def missing(services: Any) -> list[Diagnosis]:
        return [Diagnosis(services[0].key, key, "it is missing", "install it")]

    monkeypatch.setattr(PostgresqlDriver, "missing_prerequisites", missing)
    monkeypatch.setattr(PostgresqlDriver, "test_adoption", lambda *_: ())
    monkeypatch.setattr(PostgresqlDriver, "test_settings", lambda *_: ())
    monkeypatch.setattr(PostgresqlDriver, "test_user", lambda _: "")
    alone = parse(single(RESTARTING)).config
    assert alone
    errors = examine(alone, valid(single(COPYING)), "n3", tmp_path).errors
    assert any(each.startswith("crm-db/db:") for each in errors) == is_error
