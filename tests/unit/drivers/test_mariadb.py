"""Tests the configuration of the `mariadb` driver, and its markers in the data directory."""

import re
from pathlib import Path

import pytest

from hamgr.config.load import parse
from hamgr.drivers.mariadb import options
from hamgr.drivers.mariadb.directory import DataDirectory
from hamgr.drivers.mariadb.settings import MariadbSettings, arbitrator_node

EXAMPLE = (Path(__file__).parents[3] / "etc/examples/mariadb.toml").read_text()


@pytest.mark.parametrize(
    "line",
    [
        "parameters.innodb-flush-log-at-trx-commit = 2",
        "parameters.wsrep_new_cluster = true",
        'provider_options."pc.ignore_sb" = true',
        'provider_options."gcache.size" = "1G;pc.bootstrap=1"',
        'provider_options."gcache.sise" = "1G"',
        "parameters.event_scheduler = true",
        "group_port = 3305",
        'suspect_timeout = "10ms"',
        'socket = "mysqld.sock"',
        'user = "root"',
    ],
)
def test_rejects_what_is_unsafe(line):
    [error] = parse(f"{EXAMPLE}{line}\n").errors
    assert re.split(r"\W", line)[0] in error.key


def test_only_an_even_number_of_members_gets_an_arbitrator():
    assert arbitrator_node(("a", "b"), ("z", "a", "b", "w")) == "w"
    assert not arbitrator_node(("a", "b", "c"), ("a", "b", "w"))
    two = parse(EXAMPLE.replace('"n2", "n3"]', '"n2"]'))
    assert not two.errors and len(two.warnings) == len(parse(EXAMPLE).warnings)


def test_data_is_incomplete_only_from_the_start_of_a_full_transfer_until_it_is_flushed(tmp_path):
    directory = DataDirectory(tmp_path)
    (kept := tmp_path / ".hamgr-kept-1").touch()
    directory.begin_join()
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
    assert DataDirectory(tmp_path).usage().unsafe_table == table
