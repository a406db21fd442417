"""The workers, pools and memory of an application."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters.machine import read_machine
from hamgr.app.drafts.changes import AppChanges, AppDraft, validated
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppSecrets
from hamgr.config import sizing
from hamgr.config.apps.stored import with_current_profiles, with_stored
from hamgr.config.apps.table import REMOVED, RUNNING, StoredAdoption
from hamgr.config.load import parse
from hamgr.ports import Machine
from tests.unit.config.applications import MINIMAL, PATH, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

APACHE = 'health = "/"\nserver.web.document_root = "/srv/www"\n'


def shipped(profile: str, keys: str = "") -> str:
    return with_current_profiles(stored_text(TABLE.replace(PATH, profile) + keys))[0]


@pytest.mark.parametrize(
    ("profile", "expected"), [("odoo", 3), ("wordpress", 3), ("tryton", 24), ("creme", 24)]
)
def test_workers_decide_the_concurrency_of_each_shipped_profile(profile: str, expected: int):
    app = valid(shipped(profile, "settings.workers = 3")).applications["crm"]
    assert app.concurrency("web") == expected


def test_concurrency_is_unknown_unless_the_profile_states_it():
    assert valid(shipped("odoo")).applications["crm"].concurrency("bus") == 0
    app = valid(stored_text(profile=MINIMAL + "concurrency = 7")).applications["crm"]
    assert app.concurrency("web") == 7


def test_apache_has_spare_processes_for_checks():
    app = valid(stored_text(TABLE + "settings.workers = 300", APACHE)).applications["crm"]
    text = generated_files(app, AppSecrets())[f"{app.directory}/apache-web.conf"].text
    assert {"ServerLimit 304", "MaxRequestWorkers 304"} <= {*text.splitlines()}


@pytest.mark.parametrize("value", ["-1", "1.5", "true", '"many"', '"2 *"'])
def test_invalid_number_is_rejected_at_its_key(value: str):
    [error] = parse(stored_text(profile=f"{MINIMAL}concurrency = {value}")).errors
    assert error.key == "server.web.concurrency"
    [error] = parse(stored_text(f"{TABLE}settings.workers = {value}", APACHE)).errors
    assert error.key == "app.crm.settings.workers"


def machine(cores: int, gib: float) -> Machine:
    return Machine(cores=cores, memory_mib=int(gib * 1024))


def with_state(text: str, name: str = "crm", **changes: Any) -> str:
    stored = validated(text).stored
    states = stored.app | {name: replace(stored.app[name], **changes)}
    return with_stored(text, replace(stored, app=states))


def installed(text: str, smallest: Machine | None, name: str = "crm") -> str:
    """Return the revision that `hamgr app install` applies if the other nodes are very large."""
    large = Mock(machine=machine(256, 1024))
    inputs = Mock(agents={"n1": large, "n2": Mock(machine=smallest), "n3": large})
    changes = Mock(_client=lambda: Mock(inputs=lambda: inputs))
    draft = AppDraft(name, text, validated(text), AppSecrets(), 1)
    return AppChanges.fit(changes, draft).at_stage(RUNNING)


def parameters(text: str) -> Any:
    return valid(text).group["crm-db"].service[0].settings.parameters


@pytest.mark.parametrize(
    ("profile", "cores", "gib", "workers", "cache"),
    [
        ("odoo", 2, 4, 4, "384MB"),
        ("odoo", 16, 4, 4, "384MB"),
        ("odoo", 16, 65, 32, "8192MB"),
        ("tryton", 1, 2, 2, "128MB"),
        ("creme", 8, 17, 8, "2048MB"),
        ("wordpress", 2, 4, 24, "1024M"),
        ("wordpress", 32, 81, 256, "28672M"),
    ],
)
def test_size_follows_the_smallest_node(
    profile: str, cores: int, gib: int, workers: int, cache: str
):
    text = installed(with_state(shipped(profile), stage=REMOVED), machine(cores, gib))
    config = valid(text)
    app = config.applications["crm"]
    assert app.render("{{settings.workers}}") == str(workers)
    assert parameters(text)[sizing.CACHE_PARAMETER[app.product]] == cache
    assert not [*sizing.missing_memory(config, "n2", machine(cores, gib))]
    assert [*sizing.missing_memory(config, "n2", machine(cores, gib / 4))]


@pytest.mark.parametrize(("profile", "databases"), [("odoo", 2), ("tryton", 1), ("wordpress", 0)])
def test_connections_suffice_for_the_operators_workers(profile: str, databases: int):
    text = installed(shipped(profile, "settings.workers = 200"), machine(2, 4))
    config = valid(text)
    requests = config.applications["crm"].concurrency("web")
    assert parameters(text)["max_connections"] > 3 * requests >= 600
    assert not [*sizing.missing_memory(config, "n2", machine(2, 4))]
    if databases:
        pooler = config.group["crm-data"].service[0].settings
        assert requests < pooler.pool_size < pooler.max_connections
        assert parameters(text)["max_connections"] > 3 * databases * pooler.pool_size


@pytest.mark.parametrize(
    ("profile", "line"),
    [
        ("odoo", 'shared_buffers = "16GB"'),
        ("odoo", "shared_buffers = 2097152"),
        ("wordpress", 'innodb_buffer_pool_size = "16g"'),
        ("wordpress", f"innodb_buffer_pool_size = {16 << 30}"),
    ],
)
def test_operators_cache_applies_and_must_fit(profile: str, line: str):
    override = f'[[group.crm-db.service]]\nname = "db"\nparameters.{line}\n'
    config = valid(installed(shipped(profile, override), machine(2, 4)))
    assert [*sizing.missing_memory(config, "n2", machine(2, 16))]
    assert not [*sizing.missing_memory(config, "n2", machine(2, 20))]


def test_repetition_changes_the_size_only_for_other_machines():
    text = installed(shipped("wordpress"), machine(4, 8))
    assert installed(text, machine(4, 7.8)) == installed(text, None) == text
    assert installed(text, machine(2, 4)) == installed(shipped("wordpress"), machine(2, 4)) != text


@pytest.mark.ci
def test_second_application_gets_what_the_first_leaves():
    shop = TABLE.replace("crm", "shop").replace(".100", ".101").replace(PATH, "odoo")
    text = with_state(shipped("wordpress", f"{shop}first_port = 7520"), "shop", stage=REMOVED)
    first = installed(text, machine(16, 16))
    both = valid(installed(first, machine(16, 16), "shop"))
    assert both.group["crm-db"] == validated(first).group["crm-db"]
    assert not [*sizing.missing_memory(both, "n2", machine(16, 16))]


@pytest.mark.parametrize("profile", ["odoo", "wordpress"])
def test_adopted_database_keeps_its_tuning(profile: str):
    adoption = StoredAdoption(node="n1", max_connections=2345, cache_mib=13 * 1024)
    text = installed(with_state(shipped(profile), adoption=adoption), machine(16, 16))
    assert parameters(text)["max_connections"] == 2345
    assert parameters(text).keys().isdisjoint(sizing.CACHE_PARAMETER.values())
    assert sizing.needed_mib(valid(text), "n1") < 3 * 1024


@pytest.mark.parametrize(
    "line",
    [
        'server.web.directives = ["MaxRequestWorkers 9"]',
        "settings.workers = 9\nworkers = { per_core = 1, memory_mib = 1 }",
        "workers = { per_core = 1, memory_mib = 0 }",
    ],
)
def test_profile_with_a_conflicting_or_invalid_number_of_workers_is_refused(line: str):
    assert len(parse(stored_text(profile=APACHE + line)).errors) == 1


def test_machine_is_no_larger_than_its_control_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(8))
    groups = tmp_path / "sys/fs/cgroup"
    (groups / "system.slice").mkdir(parents=True)
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text(f"MemTotal:  {16 << 20} kB\nMemFree: 1 kB\n")
    (groups / "memory.max").write_text("max\n")
    (groups / "cpu.max").write_text("max 100000\n")
    assert read_machine(tmp_path) == machine(8, 16)
    (groups / "memory.max").write_text(f"{4 << 30}\n")
    (groups / "system.slice/cpu.max").write_text("250000 100000\n")
    assert read_machine(tmp_path) == machine(3, 4)
