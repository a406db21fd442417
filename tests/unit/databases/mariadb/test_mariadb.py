"""Tests the configuration of the `mariadb` driver, and its markers in the data directory."""

import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.config.load import parse
from hamgr.databases.bootstrap.membership import (
    BootstrapObservation,
    BootstrapReport,
    ServerPhase,
    choose,
)
from hamgr.databases.mariadb import options, settings
from hamgr.databases.mariadb.directory import DataDirectory
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.databases.mariadb.settings import MariadbSettings, arbitrator_node
from hamgr.databases.mariadb.unreplicated import UnreplicatedTables
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


EXAMPLE = (Path(__file__).parents[4] / "etc/examples/mariadb.toml").read_text()
CACHE_SIZE = 'provider_options."gcache.size" = "1G"'


@pytest.mark.parametrize(
    ("safe", "unsafe"),
    [
        ("parameters.innodb-io-capacity = 200", "parameters.innodb-flush-log-at-trx-commit = 2"),
        ("parameters.skip_name_resolve = true", "parameters.wsrep_new_cluster = true"),
        ('provider_options."gcs.fc_limit" = 64', 'provider_options."pc.ignore_sb" = true'),
        (CACHE_SIZE, 'provider_options."gcache.size" = "1G;pc.bootstrap=1"'),
        (CACHE_SIZE, 'provider_options."gcache.sise" = "1G"'),
        ("parameters.skip_name_resolve = true", "parameters.event_scheduler = true"),
        ("group_port = 3307", "group_port = 3305"),
        ('suspect_timeout = "500ms"', 'suspect_timeout = "499ms"'),
        ('suspect_timeout = "10s"', 'suspect_timeout = "10001ms"'),
        ('socket = "/run/mysqld.sock"', 'socket = "mysqld.sock"'),
        ('user = "mariadb"', 'user = "root"'),
    ],
)
def test_rejects_what_is_unsafe(safe, unsafe):
    assert parse(f"{EXAMPLE}{safe}\n").errors == ()
    [error] = parse(f"{EXAMPLE}{unsafe}\n").errors
    assert error.key.endswith(unsafe.split()[0])


def test_configured_timeout_reaches_galera():
    [service] = parse(f'{EXAMPLE}suspect_timeout = "4s"\n').config.group["crm"].service
    received = settings.parse(MariadbDriver.worker_settings(service.settings))
    config = Mock(policy=Mock(members="abc", voters="abc"))
    chosen = options.communication(received, config, Path(), Path())
    assert chosen["evs.suspect_timeout"] == "PT4.000S"


def test_only_an_even_number_of_members_gets_an_arbitrator():
    assert arbitrator_node(("a", "b"), ("z", "a", "b", "w")) == "w"
    assert not arbitrator_node(("a", "b", "c"), ("a", "b", "w"))
    two = parse(EXAMPLE.replace('"n2", "n3"]', '"n2"]'))
    assert not two.errors and len(two.warnings) == len(parse(EXAMPLE).warnings)


def test_data_is_incomplete_only_from_the_start_of_a_full_transfer_until_it_is_flushed(tmp_path):
    directory = DataDirectory(tmp_path)
    (kept := tmp_path / ".hamgr-kept-1").touch()
    directory.begin_join(())
    assert not directory.is_incomplete()
    (tmp_path / ".sst").mkdir()
    assert directory.is_incomplete()
    [spared] = re.findall("cpat='(.*)'", options.option_file(MariadbSettings(), Path(), Path()))
    for path in list(tmp_path.iterdir()):
        if not re.match(spared.replace(r"\|", "|"), str(path)):
            path.unlink()
    (tmp_path / ".sst").rmdir()
    assert directory.is_incomplete() and kept.exists()
    directory.finish()
    assert not directory.is_incomplete()


def contents(root):
    return {str(p.relative_to(root)): p.read_text() for p in root.rglob("*") if p.is_file()}


@pytest.mark.parametrize("outcome", ["interrupted", "complete", "emptied"])
def test_previous_data_returns_only_after_an_interrupted_copy(tmp_path, outcome):
    directory = DataDirectory(tmp_path)
    (tmp_path / "crm").mkdir()
    old = dict.fromkeys(("crm/t.ibd", "grastate.dat", "key.pem"), "old")
    new = dict.fromkeys(("ibdata1", "grastate.dat"), "new")
    for name, text in old.items():
        (tmp_path / name).write_text(text)
    directory.begin_join(tmp_path.iterdir())
    shutil.rmtree(tmp_path / "crm")
    (tmp_path / "hamgr-untouched").unlink()
    for name, text in new.items():
        (tmp_path / name).write_text(text)
    if outcome == "complete":
        directory.finish()
    elif outcome == "emptied":
        for path in tmp_path.glob("[!.]*"):
            path.unlink()
    directory.roll_back(list(tmp_path.glob("[!.]*")))
    expected = {"interrupted": old, "complete": new | {"key.pem": "old"}, "emptied": {}}
    assert contents(tmp_path) == expected[outcome]


@pytest.mark.parametrize(("members", "timeout"), [("abc", "PT1.200S"), ("ab", "PT5.000S")])
def test_default_timeout_outlasts_retransmissions_if_it_cannot_be_extended(members, timeout):
    config = Mock(policy=Mock(members=members, voters="abc"), timing=Timing())
    chosen = options.communication(MariadbSettings(), config, Path(), Path())
    assert chosen["evs.suspect_timeout"] == timeout


@pytest.mark.parametrize(("interval_s", "timeout_s"), [(2, 7), (10, 10)])
def test_default_timeout_follows_the_timing(interval_s, timeout_s):
    timing = timing_for_interval(interval_s * SECOND)
    assert MariadbSettings().suspect_timeout_s(timing, has_arbitrator=False) == timeout_s


@pytest.mark.parametrize(
    ("file", "table"),
    [
        ("crm/log.MYD", "crm.log"),
        ("crm/log#P#p0.MAD", "crm.log"),
        ("crm/log.ibd", ""),
        ("crm/#sql-alter-1.MAD", ""),
        ("mysql/db.MAD", ""),
        ("sys/sys_config.MAD", ""),
    ],
)
def test_scan_finds_a_users_table_that_does_not_use_innodb(tmp_path, file, table):
    (tmp_path / file).parent.mkdir()
    (tmp_path / file).touch()
    (tables := UnreplicatedTables(tmp_path)).poll("")
    assert tables.table == table and not tables.marks


def test_table_that_exists_only_between_two_polls_leaves_a_lasting_mark(tmp_path):
    for name in ("crm", "mysql"):
        (tmp_path / name).mkdir()
    (tables := UnreplicatedTables(tmp_path)).poll("a")
    assert not tables.marks
    (tmp_path / "crm/log.MYD").touch()
    (tmp_path / "crm/log.MYD").unlink()
    tables.poll("a")
    (copy := UnreplicatedTables(tmp_path)).load()
    tables.poll("a")
    assert copy.marks == tables.marks != ""


def report(node, phase, marks=""):
    return BootstrapReport(
        node=node, server=BootstrapObservation(phase=phase, transactions="h:1", unreplicated=marks)
    )


def test_marked_data_is_the_source_of_copies_and_is_never_overwritten():
    marked, plain = report("b", ServerPhase.OUTSIDE, "m:1"), report("a", ServerPhase.OUTSIDE)
    assert choose("ab", plain, {"b": marked}).founder == "b"
    assert choose("ab", marked, {"a": report("a", ServerPhase.PRIMARY)}).step is None
    peers = {"b": report("b", ServerPhase.PRIMARY, "m:1"), "c": report("c", ServerPhase.REPLICA)}
    assert choose("abc", plain, peers).step.source.node == "b"


def test_size_of_the_buffer_pool_reaches_a_member_only_through_its_option_file(tmp_path):
    parameters = {"innodb_buffer_pool_size": "2G", "max_connections": 9}
    settings = MariadbSettings(data_directory=str(tmp_path), parameters=parameters)
    omitted = {*options.common(settings)} - {*options.common_for_member(settings)}
    assert omitted == {"--innodb_buffer_pool_size=2G"}
    assert "[mysqld]\ninnodb_buffer_pool_size=2G\n" in options.option_file(settings, Path(), Path())
