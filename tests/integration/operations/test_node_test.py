"""A node's test of a revision, with the real databases and proxies. No cluster runs."""

import asyncio
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.agent.reconfigure.config_programs import run_test
from hamgr.agent.reconfigure.config_test import Examination, run_as
from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.drivers import registry
from hamgr.drivers.protocols import as_change_test
from tests.support.databases.mongodb import Mongodb
from tests.support.databases.mysql import Mysql
from tests.support.databases.product import Product

pytestmark = pytest.mark.nightly


BASE = """
cluster = { name = "crm", zookeeper = ["10.0.0.1"], key_file = "/key" }
node.n1.addresses = ["10.0.0.1"]
node.n2.addresses = ["10.0.0.2"]
node.n3.addresses = ["10.0.0.3"]
[group.crm]
nodes = ["n1", "n2", "n3"]
[[group.crm.service]]
name = "app"
"""


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        shutil.chown(name, "postgres")
        yield Path(name)


def errors(keys: str, directory: Path, **former: object) -> str:
    """Test a new service, or one that had the `former` settings."""
    parsed = parse(BASE + keys)
    assert parsed.config is not None, parsed.errors
    [service] = service_configs(parsed.config)
    driver = as_change_test(registry.load(service.driver))
    old = replace(service.settings, **former) if former else None

    def test() -> Examination:
        return Examination([*map(str, driver.test_settings(service, old, directory / "0"))])

    return "".join(run_as(driver.test_user(service.settings), test).errors)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        (
            'pg_hba = ["hostssl all all 10.0.0.0/8 cert"]\nparameters = { shared_buffers = "1GB", '
            'shared_preload_libraries = "pg_stat_statements", wal_level = "logical", jit = false }',
            "",
        ),
        ('pg_hba = ["host all all all md5", "host all all all md6"]', "entry 2"),
        ('parameters.session_preload_libraries = "absent"', "absent"),
        ('parameters.wal_level = "minimal"', "wal_level"),
        ('parameters.shared_buffers = "7TB"', "memory"),
        ('parameters.listen_addresses = "localhost"', "listen_addresses"),
        ('parameters = { ssl = "on", ssl_cert_file = "/etc/passwd" }', "/etc/passwd"),
    ],
)
def test_postgresql(directory: Path, keys: str, cause: str) -> None:
    service = f'driver = "postgresql"\npromotable = true\ndata_directory = "{directory}/data"\n'
    found = errors(service + keys, directory)
    assert cause in found and bool(found) == bool(cause), found
    assert not any(directory.iterdir())


@pytest.mark.parametrize("file", ["included.conf", "postgresql.auto.conf"])
@pytest.mark.parametrize("connections", [20, 40])
def test_postgresql_with_its_own_files(directory: Path, file: str, connections: int) -> None:
    main = f"data_directory = '{directory}'\ninclude_if_exists 'included.conf'\n"
    (directory / "postgresql.conf").write_text(main)
    (directory / file).write_text("superuser_reserved_connections = 30\n")
    service = f'driver = "postgresql"\npromotable = true\ndata_directory = "{directory}"\n'
    found = errors(f"{service}parameters.max_connections = {connections}", directory)
    assert bool(found) == ("reserved_connections" in found) == (connections < 30), found


@pytest.mark.parametrize(
    ("product", "parameters", "cause"),
    [
        (
            Mysql,
            'innodb_buffer_pool_size = "256M", group_replication_consistency = "BEFORE", '
            'default_time_zone = "+01:00", clone_max_concurrency = 2, log_bin = "{0}/bin", '
            'log_error = "{0}/log", innodb_use_native_aio = false, bind_address = "*"',
            "",
        ),
        (Mysql, 'bind_address = "127.0.0.1,192.0.2.1"', "192.0.2.1"),
        (Mysql, 'init_file = "/etc/shadow"', "/etc/shadow"),
        (Mysql, "max_conections = 5", "max_conections"),
        (Mysql, 'group_replication_consistency = "SOON"', "SOON"),
        (Mysql, 'innodb-buffer-pool-size = "7T"', "7T"),
        (Mysql, 'default_time_zone = "Europe/Berlin"', "Berlin"),
        (Mysql, "lower_case_table_names = 1", "lower_case_table_names"),
        (Mysql, 'log_bin = "/absent/bin"', "/absent"),
        (
            Mongodb,
            'oplogSize = 64, auth = true, tlsDisabledProtocols = "TLS1_0", logpath = "{0}/log"',
            "",
        ),
        (Mongodb, "nonsense = true", "nonsense"),
        (Mongodb, 'setParameter = "nonsense=1"', "nonsense"),
        (Mongodb, "wiredTigerCacheSizeGB = 0.1", "cacheSizeGB"),
        (Mongodb, "directoryperdb = true", "directoryperdb"),
    ],
)
def test_self_electing(
    directory: Path, product: type[Product], parameters: str, cause: str
) -> None:
    service = (
        f'driver = "{product.driver}"\nprogram = "{product().program}"\nuser = "postgres"\n'
        f'promotable = true\nsecrets.password = "/password"\ndata_directory = "{directory}"\n'
        f"parameters = {{ {parameters.format(directory)} }}"
    )
    found = errors(service, directory, parameters={})
    assert cause in found and bool(found) == bool(cause), found
    assert not any(directory.iterdir())


@pytest.mark.parametrize("option", ["directoryPerDB", "nonsense"])
def test_mongodb_config_file(directory: Path, option: str) -> None:
    (file := directory / "mongod.conf").write_text(f"storage: {{{option}: true}}")
    service = (
        f'driver = "mongodb"\nprogram = "{Mongodb().program}"\nuser = "postgres"\n'
        f'promotable = true\nsecrets.password = "/password"\nconfig_file = "{file}"'
    )
    assert bool(errors(service, directory, config_file="")) == (option == "nonsense")


@pytest.mark.parametrize("driver", ["haproxy", "nginx"])
def test_proxy_whose_port_is_in_use_and_whose_address_is_elsewhere(
    directory: Path, driver: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as running:
        keys = f'driver = "{driver}"\nlisten = "192.0.2.1:{running.getsockname()[1]}"\n'
        keys += 'backends.addresses = ["10.0.0.1:80"]\n'
        assert not errors(keys, directory)
        assert "nonsense" in errors(f'{keys}directives = ["nonsense on;"]', directory)


def test_redirect_port_must_be_free_unless_the_proxy_has_it(directory: Path) -> None:
    def conflicts(old: str, new: str) -> bool:
        found = asyncio.run(run_test(directory, "n1", proxy + old, proxy + new)).errors
        return any(f"port {port}" in each for each in found)

    shutil.chown(directory, "root")
    proxy = f'{BASE}driver = "haproxy"\nbackends.addresses = ["10.0.0.1:80"]\n'
    with socket.create_server(("127.0.0.1", 0)) as running:
        port = running.getsockname()[1]
        https = 'listen = "127.0.0.1:443"\ncert_file = "/web.pem"\n'
        assert conflicts(https, f"{https}redirect_port = {port}")
        assert not conflicts(f"{https}redirect_port = {port}", f'listen = "127.0.0.1:{port}"')


def test_only_new_problems_count(directory: Path) -> None:
    shutil.chown(directory, "root")
    old = f'{BASE}start = "/opt/missing"\nstop = "/bin/true"\n'
    new = old.replace("/bin/true", "/opt/typo")
    [error] = asyncio.run(run_test(directory, "n1", old, new)).errors
    assert "/opt/typo" in error
    assert not any(directory.iterdir())


def test_jobs(directory: Path) -> None:
    shutil.chown(directory, "root")
    old = new = f'{BASE}start = "/bin/true"\nstop = "/bin/true"\n'
    for name, keys in {
        "good": 'command = "/bin/true"\nuser = "postgres"',
        "program": 'command = "/opt/typo"',
        "user": 'command = "/bin/true"\nuser = "typo"',
        "secret": 'command = "/bin/true"\nsecrets.key = "/etc/typo"',
    }.items():
        new += f'[[group.crm.job]]\nname = "{name}"\n{keys}\n'
    found = asyncio.run(run_test(directory, "n1", old, new)).errors
    assert len(found) == 3 and all("typo" in each for each in found), found
