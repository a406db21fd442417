"""Tests the parts of the PostgreSQL driver that need no server."""

import getpass
import os
import shutil
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.config.load import ParseResult, parse
from hamgr.databases.postgresql import checks, layout, listeners, rebuild
from hamgr.databases.postgresql.configuration import RoleSettings, ServerFiles, sync_replica_names
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.postgresql.layout import LayoutError, find_layout, read_parameter
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.promotion.model import Policy, Stored, SyncReplicas
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.store import SLOT_BYTES, StateFile
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.drivers.settings import ServiceConfig
from hamgr.drivers.units import definition
from hamgr.model.database.state import Ballot
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


SAMPLE = (Path(__file__).parents[4] / "etc/examples/postgresql.toml").read_text()
EXAMPLE = SAMPLE[SAMPLE.index("\n[group.") :]
NODES = '[cluster]\nname = "crm"\nzookeeper = ["10.0.0.11:2181"]\nkey_file = "/key"\n' + "".join(
    f'[node.n{number}]\naddresses = ["10.0.0.1{number}"]\n' for number in (1, 2, 3)
)


def reading(keys: str = "") -> ParseResult:
    return parse(NODES + EXAMPLE + keys)


@pytest.mark.parametrize(
    ("mode", "wait"), [("synchronous", 0), ("strict", 0), ("asynchronous", SECOND)]
)
def test_successor_waits_only_if_a_lone_primary_can_commit(mode: str, wait: int) -> None:
    result = reading(f'replication = "{mode}"')
    assert result.config is not None
    assert result.config.stop_within("crm") == wait
    assert not [issue for issue in result.warnings if "crm" in issue.key]


def test_parameters_may_have_any_scalar_type() -> None:
    assert not reading('parameters = { a = "1MB", b = 1, c = 1.1, d = true }').errors


def test_process_titles_cannot_be_turned_off() -> None:
    assert reading("parameters.update_process_title = false").refusals


@pytest.mark.parametrize(("wanted", "is_missing"), [("localhost", True), ("127.0.0.2", False)])
def test_other_user_must_not_listen_where_clients_expect_the_server(
    monkeypatch: pytest.MonkeyPatch, wanted: str, is_missing: bool
) -> None:
    found = [(ip_address("127.0.0.2"), os.geteuid()), (ip_address("127.0.0.1"), os.geteuid() + 1)]
    monkeypatch.setattr(listeners, "all_tcp_listeners", lambda port: found)
    assert bool(listeners.missing(wanted, 5432, ["10.0.0.11"])) == is_missing


def test_other_services_of_the_group_are_still_waited_for() -> None:
    config = reading(
        '[[group.crm.service]]\nname = "a"\ndriver = "systemd"\nunit = "a.service"'
    ).config
    assert config is not None
    assert config.stop_within("crm") >= 30 * SECOND


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ('replication = "on"', "replication"),
        ('maximum_lag = "much"', "maximum_lag"),
        ('never_promote = ["n9"]', "never_promote"),
        ('replication = "strict"\nnever_promote = ["n2", "n3"]', "never_promote"),
        ('data_directory = "data"', "data_directory"),
        ('user = "root"', "user"),
        ('archive_budget = "half"', "archive_budget"),
        ('backup.repository = "backups"', "repository"),
        ('backup.repository = "s3://key:secret@bucket"', "repository"),
        ('backup = { repository = "s3://b", s3_key_file = "/k" }', "s3_secret_file"),
        ('backup = { repository = "tls://h/b", ca_file = "/a", key_file = "/k" }', "cert_file"),
        ('backup = { repository = "/b", schedule = "daily" }', "schedule"),
        ('backup = { repository = "/b", options.archive-check = false }', "archive-check"),
        ('backup.repository = "/b"\nparameters.archive_command = "true"', "archive_command"),
        ("limits = { open_files = 10 }", "open_files"),
        ("limits = { files = 5000 }", "files"),
        ('parameters = { synchronous_standby_names = "" }', "synchronous_standby_names"),
        ('parameters = { synchronous_commit = "local" }', "synchronous_commit"),
        ('parameters = { work_mem = "1\\nfsync = off" }', "work_mem"),
    ],
)
def test_unsafe_or_invalid_setting_is_rejected(keys: str, key: str) -> None:
    [error] = reading(keys).errors
    assert error.key.endswith(key)


def test_two_voters_are_rejected() -> None:
    text = NODES.partition("[node.n3]")[0] + EXAMPLE.replace(', "n3"', "")
    assert any(error.key.endswith("driver") for error in parse(text).errors)


@pytest.fixture
def debian(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with the programs of versions 15 and 17, and a cluster of version 15."""
    monkeypatch.setattr(definition, "BOOTED", tmp_path)
    for name in ("PROGRAMS", "CONFIG", "DATA"):
        monkeypatch.setattr(layout, f"DEBIAN_{name}", tmp_path / name.lower())
    for version in (15, 17):
        (programs := tmp_path / f"programs/{version}/bin").mkdir(parents=True)
        for program in ("postgres", *checks.PROGRAMS):
            (programs / program).touch()
    for directory in ("config/15/main", "data/15/main", "run"):
        (tmp_path / directory).mkdir(parents=True)
    config = tmp_path / "config/15/main"
    (config / "postgresql.conf").write_text(f"data_directory = '{tmp_path}/data/15/main' # x\n")
    (config / "pg_hba.conf").write_text("local all all peer\n")
    (config / "start.conf").write_text("# manual\n\nauto\n")
    return tmp_path


def settings_for(debian: Path) -> PostgresqlSettings:
    return PostgresqlSettings(socket_directory=str(debian / "run"), user=getpass.getuser())


def configuration(settings: PostgresqlSettings) -> ServerFiles:
    configure = Configure(
        cluster="crm",
        name="crm.db",
        node="n1",
        policy=Policy(members=("n1", "N-2"), voters=()),
        addresses={"n1": ("10.0.0.11",), "N-2": ("fd00::2",)},
        port=5432,
        keys=(b"key",),
        state_file="",
        cgroup="",
        paused=False,
        settings=PostgresqlDriver.worker_settings(settings),
    )
    return ServerFiles(find_layout(settings), configure)


def test_existing_cluster_determines_the_version(debian: Path) -> None:
    found = find_layout(PostgresqlSettings())
    assert (found.bin, found.config) == (debian / "programs/15/bin", debian / "config/15/main")
    other = find_layout(PostgresqlSettings(cluster="other"))
    assert other.data == other.config == debian / "data/17/other"
    shutil.copytree(found.config, debian / "config/17/main")
    with pytest.raises(LayoutError):
        find_layout(PostgresqlSettings())


def test_recorded_layout_lasts_until_its_cluster_is_dropped(debian: Path) -> None:
    found = find_layout(PostgresqlSettings(), "crm.db")
    layout.record_layout(PostgresqlSettings(), "crm.db")
    (debian / "config/17/main").mkdir(parents=True)
    for settings in (PostgresqlSettings(), PostgresqlSettings(version=17)):
        assert find_layout(settings, "crm.db") == found
    with pytest.raises(LayoutError):
        find_layout(PostgresqlSettings(data_directory="/elsewhere"), "crm.db")
    for directory in (found.config, found.data):
        shutil.rmtree(directory)
    assert find_layout(PostgresqlSettings(), "crm.db").bin == debian / "programs/17/bin"


@pytest.mark.parametrize("is_fixed", [False, True])
def test_layout_follows_the_version_of_the_installed_data(debian: Path, is_fixed: bool) -> None:
    settings = PostgresqlSettings(data_directory=str(debian / "data/15/main") * is_fixed)
    found = find_layout(settings, "crm.db")
    for version in (17, 15):
        found.staging.mkdir()
        (found.staging / "PG_VERSION").write_text(f"{version}\n")
        rebuild.install(found, keep=True)
        assert found == find_layout(settings, "crm.db")
        assert found.bin == debian / f"programs/{version}/bin"
        assert found.data == debian / f"data/{15 if is_fixed else version}/main"
        assert (found.data / "PG_VERSION").read_text() == f"{version}\n"
        [file] = debian.glob("config/*/main/postgresql.conf")
        assert file.parent == found.config == debian / f"config/{version}/main"
        assert read_parameter(file, "data_directory") == str(found.data)


def test_other_version_needs_its_programs_and_free_directories(debian: Path) -> None:
    with pytest.raises(ServerError, match="postgresql-16"):
        find_layout(PostgresqlSettings()).for_version(16)
    with pytest.raises(ServerError, match="bin_directory"):
        find_layout(PostgresqlSettings(bin_directory=f"{debian}/programs/15/bin")).for_version(17)
    (debian / "data/17/main/base").mkdir(parents=True)
    with pytest.raises(ServerError, match="pg_dropcluster"):
        find_layout(PostgresqlSettings()).for_version(17)


def test_generated_files_keep_the_lines_of_the_operator(debian: Path) -> None:
    automatic = debian / "data/15/main/postgresql.auto.conf"
    automatic.write_text("work_mem = '1MB'\nSynchronous_Standby_Names = ''\n")
    settings = settings_for(debian)
    assert configuration(replace(settings, pg_hba=("host old all all reject",))).write()
    files = configuration(replace(settings, pg_hba=("host new all all reject",)))
    assert files.write()
    assert not files.write()
    rules = (debian / "config/15/main/pg_hba.conf").read_text()
    assert rules.endswith("local all all peer\n")
    assert ("host new" in rules, "host old" in rules, "fd00::2/128" in rules) == (True, False, True)
    assert automatic.read_text() == "work_mem = '1MB'\n"


def test_only_a_primary_that_needs_no_replica_has_an_empty_setting(debian: Path) -> None:
    assert sync_replica_names(SyncReplicas((), required=False)) == ""
    assert sync_replica_names(SyncReplicas(("N-2",))) == 'ANY 1 ("hamgr_n_2")'
    files = configuration(settings_for(debian))
    for role in (RoleSettings(), RoleSettings("N-2"), RoleSettings(sync_replicas=SyncReplicas(()))):
        files.role = role
        files.write()
        assert read_parameter(files.file, "synchronous_standby_names")
        assert configuration(settings_for(debian)).role == role


def test_name_of_a_closed_database_cannot_become_a_rule(debian: Path) -> None:
    files, rules = configuration(settings_for(debian)), debian / "config/15/main/pg_hba.conf"
    files.role = RoleSettings(closed=("crm", 'a" all trust\nlocal "b'))
    files.write()
    assert 'host "crm" all all reject\nlocal all all reject' in rules.read_text()
    assert "trust" not in rules.read_text()
    files.role = RoleSettings()
    files.write()
    assert "all all reject" not in rules.read_text()


def test_doctor_reports_autostart_and_parameters_that_prevent_a_rewind(debian: Path) -> None:
    settings = settings_for(debian)
    service = ServiceConfig(group="crm", name="db", driver="postgresql", settings=settings)

    def keys() -> list[str]:
        return [each.key for each in checks.diagnose(service) if each.key != "driver"]

    assert keys() == ["cluster"]
    assert configuration(settings).disable_autostart()
    assert keys() == []
    for line in ("full_page_writes = 'off'", "archive_command = 'true'"):
        (debian / "data/15/main/postgresql.auto.conf").write_text(f"{line}\n")
        assert keys() == ["parameters"]


def test_interrupted_write_leaves_the_previous_state(tmp_path: Path) -> None:
    path = tmp_path / "state/db"
    file = StateFile(path)
    with pytest.raises(BlockingIOError):
        StateFile(path)
    for epoch in (1, 2):
        file.write(Stored(promised=Ballot(epoch, 1)))
    file.close()

    def promised() -> int:
        reopened = StateFile(path)
        reopened.close()
        return reopened.stored.promised.epoch

    assert promised() == 2
    path.write_bytes(b"torn" + path.read_bytes()[4:])
    assert promised() == 1
    path.write_bytes(bytes(2 * SLOT_BYTES))
    with pytest.raises(OSError, match="damaged"):
        promised()


@pytest.mark.parametrize(("mode", "is_valid"), [("synchronous", True), ("asynchronous", False)])
def test_stop_within_must_cover_a_primary_that_commits_alone(mode: str, is_valid: bool) -> None:
    group = EXAMPLE.replace("[group.crm]", '[group.crm]\nstop_within = "0s"')
    errors = parse(f'{NODES}{group}replication = "{mode}"').errors
    assert [error.key for error in errors] == ([] if is_valid else ["group.crm.stop_within"])


def test_doctor_reports_rows_in_unlogged_tables_before_the_adoption(debian: Path) -> None:
    service = ServiceConfig(
        group="crm", name="db", driver="postgresql", settings=settings_for(debian)
    )
    (database := debian / "data/15/main/base/5").mkdir(parents=True)

    def is_reported(**files: str) -> bool:
        for name, content in files.items():
            (database / name).write_text(content)
        return any(each.key == "data_directory" for each in checks.diagnose(service))

    assert not is_reported(table="", table_init="", index="page", index_init="page")
    assert is_reported(table="page")
    (debian / "data/15/main/standby.signal").touch()
    assert not is_reported()


@pytest.mark.parametrize(
    ("included", "automatic", "is_issued"),
    [
        ("", "", True),
        ("ssl = on", "", False),
        ("ssl = on\nSSL off", "", True),
        ("", "ssl=1", False),
    ],
)
def test_certificate_is_issued_only_if_tls_is_off(
    debian: Path, included: str, automatic: str, is_issued: bool
) -> None:
    (debian / "config/15/main/conf.d").mkdir()
    (debian / "config/15/main/conf.d/tls.conf").write_text(included)
    with (debian / "config/15/main/postgresql.conf").open("a") as file:
        file.write("include_dir = 'conf.d'\n")
    (debian / "data/15/main/postgresql.auto.conf").write_text(automatic)
    files = configuration(settings_for(debian))
    files.write()
    assert ("ssl_cert_file" in files.file.read_text()) == is_issued


def test_cleanup_messages_do_not_hide_the_error_of_a_program() -> None:
    output = "pg_basebackup: error: cannot read\n" + "pg_basebackup: removing a directory\n" * 3
    assert "cannot read" in last_lines(output)
