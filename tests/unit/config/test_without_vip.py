"""A database without a VIP, and the keys of the services and checks that follow its primary."""

import pytest

from hamgr.config.load import parse
from hamgr.config.specs import drivers_config, group_specs

pytestmark = pytest.mark.quick

TEXT = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
key_file = "/etc/hamgr/cluster.key"
[node]
n1.addresses = ["10.0.0.11", "10.1.0.11"]
n2.addresses = ["10.0.0.12", "10.1.0.12"]
n3.addresses = ["10.0.0.13", "10.1.0.13"]
[group.db]
nodes = ["n1", "n2", "n3"]
service = [{ name = "db", driver = "mariadb", promotable = true }]
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"
[[group.app.service]]
name = "proxy"
driver = "haproxy"
protocol = "tcp"
listen = "127.0.0.1:3307"
backends = { group = "db", port = 3306 }
[group.lb]
nodes = ["n1", "n2", "n3"]
mode = "clone"
[[group.lb.service]]
name = "first"
driver = "haproxy"
listen = "10.0.0.100:80"
backends = { group = "app", port = 8000 }
routes = [{ path = "/websocket", port = 8072 }]
drain_timeout = "1s"
[[group.lb.service]]
name = "second"
driver = "haproxy"
listen = "10.0.0.101:80"
backends = { group = "app", port = 8001 }
drain_timeout = "1s"
[group.web]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.100/24", "10.0.0.101/24"]
colocate_with = ["lb"]
[group.cron]
nodes = ["n1", "n2", "n3"]
[[group.cron.service]]
name = "cron"
driver = "systemd"
unit = "cron.service"
restart_with_primary = "db"
monitor_checks = ["ran"]
[check.ran]
query = "SELECT max(finished) FROM task"
max_age = "5m"
database_group = "db"
database = "crm"
user = "crm"
password_file = "/etc/hamgr/crm.password"
"""


def test_a_move_waits_for_local_proxies_and_depends_on_their_ring():
    result = parse(TEXT)
    assert result.errors == ()
    spec = next(each for each in group_specs(result.config) if each.name == "db")
    assert spec.quiesce_timeout and spec.rings == (0,)


@pytest.mark.parametrize("vips, host", [("", "10.0.0.12"), ('vips = ["10.0.0.9/24"]', "10.0.0.9")])
def test_a_query_goes_to_the_vip_or_the_node(vips, host):
    config = parse(TEXT.replace("[group.db]", f"[group.db]\n{vips}")).config
    database = drivers_config(config).checks.databases["db"]
    assert (database.driver, database.hosts["n2"], database.port) == ("mariadb", host, 3306)


@pytest.mark.parametrize(
    "old, new, key",
    [
        ("127.0.0.1:3307", "127.0.0.1:3306", "listen"),
        ("10.0.0.101:80", "0.0.0.0:80", "listen"),
        ("10.0.0.101:80", "10.0.0.100:80", "listen"),
        ('protocol = "tcp"', 'protocol = "tcp"\nresponse_timeout = "1s"', "response_timeout"),
        ('"/websocket"', '"/a } or { b"', "path"),
        ("8072", "0", "port"),
        ('primary = "db"', 'primary = "cron"', "restart_with_primary"),
        ('primary = "db"', 'primary = "app"', "restart_with_primary"),
        ("[group.cron]", '[group.cron]\nmode = "clone"', "restart_with_primary"),
        ("monitor_checks", "ready_checks", "ready_checks"),
        ("[group.cron]", '[group.cron]\ntrack_checks = ["ran"]', "track_checks"),
        ('max_age = "5m"', "", "max_age"),
        ('database_group = "db"', 'database_group = "web"', "database_group"),
    ],
)
def test_error_names_its_key(old, new, key):
    [error] = parse(TEXT.replace(old, new)).errors
    assert error.key.endswith(key)
