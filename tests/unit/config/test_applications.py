"""The `[app]` table, profiles, and their expansion into groups."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.cli.main import main
from hamgr.config.apps.profile import shipped_profiles
from hamgr.config.apps.stored import with_current_profiles, with_state_of, without_stored
from hamgr.config.apps.table import INITIALIZING, REMOVED, RUNNING
from hamgr.config.jobs import job_configs
from hamgr.config.load import digest, parse, profile_errors, read
from hamgr.config.specs import service_configs
from hamgr.options.schedule import next_time
from tests.unit.config.applications import (
    CLUSTER,
    COMPLETE,
    MINIMAL,
    PATH,
    TABLE,
    stored_text,
    valid,
)

pytestmark = pytest.mark.quick

SHOP = TABLE.replace("crm", "shop").replace(".100", ".101")
NFS = 'files.mount = "/srv/nfs"\n'
BACKUP = 'backup.repository = "s3://b"\nbackup.encryption_key_file = "/key"\n'


def line_of(text: str, part: str) -> int:
    return text[: text.index(part)].count("\n") + 1


@pytest.mark.parametrize("name", shipped_profiles())
def test_shipped_profile_expands_without_a_warning(name: str) -> None:
    text, missing = with_current_profiles(stored_text(TABLE.replace(PATH, name)))
    assert not missing and valid(text).applications["crm"].url == "https://10.0.0.100"


def test_example_in_the_manual_is_a_valid_profile() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/profiles.md").read_text()
    for example in re.findall(r"```ini\n(.*?)```", page, re.S):
        valid(stored_text(TABLE + NFS, example))


@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
@pytest.mark.parametrize("files", ["", NFS])
def test_every_part_names_a_generated_group_or_service(database: str, files: str) -> None:
    config = valid(stored_text(f'{TABLE}{files}database = "{database}"\n', COMPLETE))
    app = config.applications["crm"]
    services = {f"{name}/{s.name}" for name, group in config.group.items() for s in group.service}
    assert [*app.parts] == ["address", "proxy", "servers", "scheduler", "files", "database"]
    assert {each for subjects in app.parts.values() for each in subjects} <= {
        *config.group,
        *services,
    }
    [server] = config.group["crm-db"].service
    assert server.driver == database and not config.group["crm-db"].vips
    assert {*app.ports.values(), app.database_port} <= {*server.private_ports}
    assert len({*app.internal_ports}) == len(app.internal_ports)
    assert [(job.group, job.name) for job in job_configs(config)] == [
        ("crm-db", "task"),
        ("crm-db", "certificate"),
        ("crm-jobs", "mail"),
    ]


@pytest.mark.parametrize(("name", "rule"), [("attachments", "up to 9"), ("files", "in use")])
def test_error_in_a_schedulers_name_says_which_rule_it_breaks(name: str, rule: str) -> None:
    [error] = parse(stored_text(profile=f'{MINIMAL}[scheduler.{name}]\ncommand = "/a"\n')).errors
    assert [each for each in ("up to 9", "in use") if each in error.text] == [rule]


def test_without_an_address_every_node_serves_and_is_checked() -> None:
    config = valid(stored_text(TABLE.replace('address = "10.0.0.100/24"', 'hostname = "a.test"')))
    assert not any(group.vips for group in config.group.values())
    proxy = config.group["crm-proxy"]
    assert proxy.service[0].settings.listen == "0.0.0.0:443" and proxy.end_to_end_check


def test_proxy_heeds_faults_of_the_pooler_and_the_files() -> None:
    services = service_configs(valid(stored_text(profile=COMPLETE)))
    [backends] = (each.backend_group for each in services if each.group == "crm-proxy")
    assert backends is not None
    assert {("crm-app", "web"), ("crm-data", "pooler"), ("crm-data", "files")} <= {
        *backends.services
    }


def test_users_cannot_connect_before_the_data_is_initialized() -> None:
    override = '[[group.crm-proxy.service]]\nname = "web"\naccess_log = true\n'
    config = valid(stored_text(TABLE + NFS + override, COMPLETE, INITIALIZING))
    assert {*config.group} == {"crm-db", "crm-data", "crm-services"}
    assert [(job.group, job.name) for job in job_configs(config)] == [("crm-db", "task")]


def test_table_that_was_never_installed_starts_nothing_but_is_checked() -> None:
    result = parse(stored_text(stage=REMOVED))
    assert result.config and not result.config.group and len(result.warnings) == 1
    assert parse(stored_text(TABLE + 'backup.repository = "nowhere"\n', stage=REMOVED)).errors


def test_overrides_change_single_keys_and_keep_their_lines() -> None:
    overrides = (
        '[group.crm-data]\npriority = 5\n[[group.crm-data.service]]\nname = "queue"\n'
        'max_connections = 200\n[check.crm-users]\ntimeout = "3s"\n'
    )
    config = valid(text := stored_text(TABLE + NFS + overrides, COMPLETE))
    data = config.group["crm-data"]
    assert (data.priority, [each.name for each in data.service]) == (
        5,
        ["pooler", "files", "queue"],
    )
    assert data.service[2].settings.max_connections == 200 and config.check["crm-users"].http
    [error] = parse(text.replace("= 200", "= 2")).errors
    assert error.line == line_of(text, "max_connections")


def test_error_in_a_generated_group_has_the_line_of_its_cause() -> None:
    [error] = parse(text := stored_text(TABLE + BACKUP + "backup.options = 1\n")).errors
    assert error.line == line_of(text, "backup.options")


def test_one_backup_table_covers_all_parts_with_separate_keys() -> None:
    config = valid(stored_text(TABLE + BACKUP, COMPLETE))
    own = config.group["crm-db"].service[0].settings.backup
    assert own.repository == "s3://b/database" and own.encryption_key_file not in ("", "/key")
    [job, *_] = (each for each in job_configs(config) if each.group == "crm-backup")
    assert (job.user, next_time(job.schedule, "UTC", 0)) == ("root", 150)


@pytest.mark.parametrize(
    "table",
    [
        BACKUP.replace("s3://b", "tls://host/path"),
        BACKUP.partition("\n")[0],
        f'{BACKUP}backup.files_interval = "1500ms"',
    ],
)
def test_backup_table_that_would_not_protect_everything_is_refused(table: str) -> None:
    [error] = parse(stored_text(f"{TABLE}{table}\n")).errors
    assert error.key.startswith("app.crm.backup")


def test_two_applications_need_their_own_ports_and_addresses() -> None:
    config = valid(stored_text(f"{TABLE}{SHOP}first_port = 7520\n"))
    first, second = (config.group[f"{name}-db"].service[0].settings for name in ("crm", "shop"))
    assert first.port != second.port and first.cluster != second.cluster
    assert [each.key for each in parse(stored_text(TABLE + SHOP)).errors] == ["app.shop.first_port"]
    shared = SHOP.replace('address = "10.0.0.101/24"', 'hostname = "a.test"\nfirst_port = 7520')
    assert [each.key for each in parse(stored_text(TABLE + shared)).errors] == ["app.shop.address"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('packages = ["notes", "redis"]', "/var/lib/dpkg/info/notes[.:]*list"),
        ('packages = ["redis"]\nversion_file = "/opt/notes"', "/opt/notes"),
    ],
)
def test_new_version_is_told_from_a_replaced_library(line: str, expected: str) -> None:
    groups = valid(stored_text(profile=f"{line}\n{COMPLETE}")).group
    files = [groups[f"crm-{name}"].service[0].version_file for name in ("app", "jobs", "services")]
    assert files == [expected, expected, ""]


def test_two_applications_cannot_generate_the_same_file() -> None:
    tables, profile = f"{TABLE}{SHOP}first_port = 7520\n", 'templates."/etc/a" = "a\\n"\n' + MINIMAL
    assert [each.key for each in parse(stored_text(tables, profile)).errors] == ["app.shop.profile"]
    valid(stored_text(tables, f'image = "localhost/notes:1"\n{profile}'))


def test_watchdog_lengthens_the_time_to_stop() -> None:
    valid(stored_text(f'{TABLE}{NFS}[watchdog]\ndevice = "/dev/watchdog"\n', COMPLETE))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('command = "/bin/loop"', 'comand = "/bin/loop"'),
        ('command = "/bin/loop"', 'command = "/bin/loop {{databse.name}}"'),
        ('command = "/bin/loop"', 'command = "/bin/loop {{database.password}}"'),
        ('command = "/bin/loop"', 'command = "/bin/loop \'open"'),
        ('command = "/bin/loop"', "command = /bin/loop"),
        ('alive = "/alive"', 'alive = { path = "alive" }'),
        ('schedule = "*/5 * * * *"', 'schedule = "often"'),
        ("[scheduler.mail]", "[scheduler.pooler]"),
        ('"notes.conf" = "notes.in"', '"run" = "notes.in"'),
        ('"notes.conf" = "notes.in"', '"notes.conf" = "missing.in"'),
        ('"postgresql", "mariadb"', '"postgresql", "oracle"'),
    ],
)
def test_mistake_in_a_profile_has_its_file_and_line(old: str, new: str) -> None:
    [error] = parse(stored_text(TABLE + NFS, COMPLETE.replace(old, new))).errors
    assert error.located("hamgr.toml").startswith(f"{PATH}:{line_of(COMPLETE, old)}: ")


def test_mistake_in_a_template_has_its_file_and_line() -> None:
    text = stored_text(TABLE + NFS, COMPLETE, templates={"notes.in": "a\n{{secret.cooky}}\n"})
    [error] = parse(text).errors
    assert (error.file, error.line) == ("/etc/notes/notes.in", 2)


@pytest.mark.parametrize(
    "line",
    [
        'nodes = ["n9"]',
        "settings.wokers = 1",
        'database = "mariadb"',
        'database.user = "postgres"',
        'certificate_key = "/etc/key.pem"',
    ],
)
def test_mistake_in_the_table_has_its_line(line: str) -> None:
    [error] = parse(text := stored_text(f"{TABLE}{line}\n")).errors
    assert (error.file, error.line) == ("", line_of(text, line))


def test_secret_is_refused_as_a_setting() -> None:
    profile = 'settings = { smtp_password = "", reset_password = false }\n' + MINIMAL
    valid(stored_text(TABLE + "settings.reset_password = true\n", profile))
    [error] = parse(stored_text(TABLE + 'settings.smtp_password = "hunter"\n', profile)).errors
    assert "hunter" not in str(error)


def test_revision_keeps_its_profile_until_the_file_is_read_with_profiles(tmp_path: Path) -> None:
    profile, file = tmp_path / "notes.toml", tmp_path / "hamgr.toml"
    file.write_text(text := stored_text().replace(PATH, str(profile)))
    assert read(file, profiles=True).text == text, "a node without the profile keeps the copy"
    profile.write_text(changed := MINIMAL + "before = '''/bin/x\t\\é'''\n")
    assert read(file).text == text
    refreshed = read(file, profiles=True).config
    assert refreshed and refreshed.applications["crm"].texts == {"profile.toml": changed}
    assert digest(refreshed) != digest(valid(text))
    assert profile_errors(profile) == () and profile_errors(file) is None


def test_unknown_profile_is_reported_at_its_key(tmp_path: Path) -> None:
    (file := tmp_path / "hamgr.toml").write_text(text := CLUSTER + TABLE.replace(PATH, "triton"))
    [error] = read(file, profiles=True).errors
    assert error.line == line_of(text, "profile") and "tryton" in error.text


def test_proposal_gets_the_stage_of_the_applied_revision() -> None:
    running, unfinished = stored_text(), stored_text(stage=INITIALIZING)
    external = with_state_of(without_stored(running), valid(running).stored)
    assert valid(external).group == valid(running).group
    assert not valid(with_state_of(running, valid(unfinished).stored)).group.get("crm-proxy")
    removed = parse(with_state_of(CLUSTER, valid(running).stored)).config
    assert removed and removed.stored.app["crm"].user_id and not removed.stored.profile
    assert removed.stored.app["crm"].stage != RUNNING


def test_table_that_is_appended_after_the_stored_section_stays() -> None:
    text = stored_text() + '[group.other]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.9/24"]\n'
    assert (
        "other" in valid(with_state_of(text, valid(stored_text(stage=INITIALIZING)).stored)).group
    )


def test_added_node_joins_the_application_and_a_removed_one_leaves_it() -> None:
    editor = NodeEditor(text := stored_text(), config := valid(text), 2)
    editor.add("n4", ["10.0.0.14"])
    assert "n4" not in valid(editor.text).group["crm-db"].nodes, "it may become a witness"
    for group in config.group:
        editor.add_to_group("n4", group)
    config = valid(text := editor.text)
    assert all(group.nodes == ("n1", "n2", "n3", "n4") for group in config.group.values())
    assert any("10.0.0.14/" in line for line in config.group["crm-db"].service[0].settings.pg_hba)
    editor = NodeEditor(text, config, 3)
    editor.remove("n4")
    assert valid(editor.text).group == valid(stored_text()).group


def test_config_show_prints_the_generated_groups_on_request(tmp_path: Path) -> None:
    (file := tmp_path / "hamgr.toml").write_text(stored_text())
    plain, expanded = (
        CliRunner().invoke(main, ["config", "show", str(file), *options]).output
        for options in ((), ("--expanded",))
    )
    assert "[app.crm]" in plain and "crm-db" not in plain and "[group.crm-db]" in expanded
