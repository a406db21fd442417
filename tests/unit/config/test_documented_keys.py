"""Every key of the configuration reference has a value with which a whole file is valid.

A key is set to its entry in VALUES, or else to its example, or else to its default. A new key
without any of these fails, and so does a new table or driver without an entry in PLACES.
"""

import runpy
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_type_hints

import pytest
import tomlkit
from msgspec import Meta, Struct, structs

from hamgr.config.load import parse, to_tables
from hamgr.drivers import registry
from hamgr.options.constraints import declared

pytestmark = pytest.mark.quick

GENERATOR = runpy.run_path(str(Path(__file__).parents[3] / "docs/generate_configuration.py"))

BASE = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]
key_file = "/etc/hamgr/cluster.key"
[web]
probe_listen = "0.0.0.0:7412"
[node]
n1.addresses = ["10.0.0.11"]
n2.addresses = ["10.0.0.12"]
n3.addresses = ["10.0.0.13"]
[check.alive]
tcp = "127.0.0.1:80"
[group.db]
nodes = ["n1", "n2"]
vips = ["10.0.0.101/24"]
[[group.db.service]]
name = "db"
driver = "postgresql"
promotable = true
port = 5433
cluster = "other"
[group.clones]
nodes = ["n1", "n2", "n3"]
mode = "clone"
service = [{ name = "a", driver = "hook", start = "/bin/true", stop = "/bin/true" }]
[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.102/24"]
"""
SERVICE = ("group", "app", "service", 0)
HOOK = 'name = "app"\nstart = "/bin/true"\nstop = "/bin/true"'
DATABASE = "promotable = true"
PASSWORD = f'{DATABASE}\nsecrets.password = "/etc/password"'
BACKENDS = 'backends = { group = "db", port = 5433 }'
PROXY = f'{BACKENDS}\nlisten = "0.0.0.0:80"'
CERTIFICATE = 'cert_file = "/etc/cert.pem"\nkey_file = "/etc/key.pem"'
TLS = f'ca_file = "/etc/ca.pem"\n{CERTIFICATE}'
PEER = 'peer_cert_file = "/etc/peer.pem"\npeer_ca_file = "/etc/ca.pem"'
LIMITS = "limits.open_files = 65536"

PLACES: dict[str, tuple[tuple[str | int, ...], str]] = {
    **{
        heading: ((heading.lower(),), "")
        for heading, syntax, _ in GENERATOR["SECTIONS"]
        if syntax == f"[{heading.lower()}]"
    },
    "Node": (("node", "n3"), ""),
    "Fence": (("fence", "power"), 'agent = "fence_ipmilan"\nnodes = ["n1"]'),
    "Application": (("app", "crm"), 'profile = "tryton"\nhostname = "crm.example.com"'),
    "Application database": (("app", "crm", "database"), ""),
    "Application ACME": (("app", "crm", "acme"), ""),
    "Application files": (("app", "crm", "files"), ""),
    "Check": (("check", "new"), 'http = "https://127.0.0.1/"'),
    "Group": (("group", "app"), ""),
    "VIP": (("group", "app", "vips", 1), 'address = "10.0.0.100/24"\ninterface = "eth0"'),
    "Route": (("group", "app", "routes", 0), 'destination = "10.1.0.0/16"\ngateway = "10.0.0.1"'),
    "Rule": (("group", "app", "rules", 0), 'priority = 9\ntable = 100\nsource = "10.0.0.102"'),
    "Constraint": (("group", "app", "colocate_with", 0), 'group = "db"\nscore = 100'),
    "Service": (SERVICE, HOOK),
    "Monitor": ((*SERVICE, "monitor"), 'command = "/bin/true"'),
    "Job": (
        ("group", "app", "job", 0),
        'name = "a"\ncommand = "/bin/true"\nschedule = "0 2 * * *"',
    ),
    "Backends": ((*SERVICE, "backends"), ""),
    "haproxy.routes": ((*SERVICE, "routes", 0), 'path = "/websocket"\nport = 8072'),
    "Backend health check": ((*SERVICE, "health_check"), 'path = "/health"'),
    "hook": (SERVICE, HOOK),
    "systemd": (SERVICE, 'unit = "app.service"'),
    "ocf": (SERVICE, 'agent = "ocf:heartbeat:Dummy"'),
    "postgresql": (SERVICE, DATABASE),
    "postgresql.tls": ((*SERVICE, "tls"), TLS),
    "postgresql.backup": ((*SERVICE, "backup"), 'repository = "/srv/backups"'),
    "mysql": (SERVICE, PASSWORD),
    "mysql.tls": ((*SERVICE, "tls"), TLS),
    "mariadb": (SERVICE, DATABASE),
    "mongodb": (SERVICE, PASSWORD),
    "mongodb.tls": ((*SERVICE, "tls"), 'ca_file = "/etc/ca.pem"\npem_file = "/etc/server.pem"'),
    "haproxy": (SERVICE, PROXY),
    "nginx": (SERVICE, PROXY),
    "aws-elb": (
        SERVICE,
        f'{BACKENDS}\ntarget_group = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:'
        'targetgroup/web/0123"',
    ),
    "gcp-lb": (
        SERVICE,
        f'{BACKENDS}\nproject = "shop"\nbackend_service = "web"\nendpoint_group = "web"\n'
        'instances = { n1 = "zone-a/vm1", n2 = "zone-b/vm2" }',
    ),
    "pgbouncer": (SERVICE, 'database_group = "db"\nsecrets.app = "/etc/password"'),
    "replicated-directory": (
        ("group", "clones", "service", 1),
        'path = "/srv/files"\nuser = "www-data"',
    ),
    "shared-mount": (SERVICE, 'path = "/srv/files"\nuser = "www-data"'),
}
"""The path of each table in the file, and the keys that it needs."""
PARENTS = {
    "Application database": "Application",
    "Application ACME": "Application",
    "Application files": "Application",
    "Monitor": "hook",
    "Backends": "haproxy",
    "Backend health check": "haproxy",
}

BALANCER = ['algorithm = "round-robin"', 'drain_timeout = "5s"']
PROXIES = [
    *(*BALANCER, LIMITS, f"{CERTIFICATE}\nredirect_port = 8080", 'vip_drain_timeout = "5s"'),
    *('health_check.path = "/health"', 'idle_timeout = "1m"', 'user = "www-data"'),
]
SERVER = ["parameters.max_connections = 200", LIMITS]
VALUES: dict[str, list[str]] = {
    "Cluster": ["zookeeper_ids = [1, 2, 3]"],
    "Heartbeat": ['lease = "250ms"', 'failure_timeout = "400ms"'],
    "ZooKeeper": ['lease_ttl = "3s"', TLS, 'user = "hamgr"\npassword_file = "/etc/password"'],
    "Web": ['host_names = ["crm.example.com"]', CERTIFICATE],
    "replicated-directory": [PEER, 'copy_only = ["n2", "n3"]'],
    "Probes": ['disable = ["ping"]'],
    "Alerts": ['command = "/bin/true"'],
    "Consul": [
        'url = "https://127.0.0.1:8501"\ntoken_file = "/etc/token"\nca_file = "/etc/ca.pem"\n'
        "ports.app = 80"
    ],
    "Datadog": ['address = "127.0.0.1:8125"\ntags = ["env:test"]'],
    "Node": ['attributes.site = "a"'],
    "Application": [
        "database_parameters.max_connections = 200",
        'acme.email = "a@example.com"',
        'nodes = ["n1", "n2"]\ncertificate = "/etc/cert.pem"\ncertificate_key = "/etc/key.pem"',
        'database = "postgresql"\nfiles.mount = "/srv/nfs"',
        'backup = { repository = "/srv/backups", encryption_key_file = "/etc/backup.key" }',
        "settings.workers = 4",
        'options."email.from" = "a@example.com"\nsecret_options = ["email.uri"]',
        'restrict."/rpc" = ["10.0.0.0/24"]\nlocal_paths = ["/var/cache/crm"]',
        'profile = "wordpress"\napache_directives = ["php_value memory_limit 512M"]',
    ],
    "Application database": [
        'pooling = "session"',
        'product = "postgresql"\nname = "sales"\nuser = "sales"',
    ],
    "Application ACME": [
        'email = "a@example.com"\nca_file = "/etc/ca.pem"',
        'dns = "exec"\nenvironment_file = "/etc/dns"\nresolver = "10.0.0.1:53"',
    ],
    "Application files": ['mount = "/srv/nfs"'],
    "Fence": [
        'agent = false\ncommand = "/bin/true"',
        'options.ip = "10.0.1.11"',
        'secrets.password = "/etc/password"',
    ],
    "Check": [
        'headers.Accept = "text/html"',
        'http = false\ntcp = "127.0.0.1:80"',
        'http = false\ncommand = "/bin/true"',
        'http = false\nquery = "SELECT 1"\nmax_age = "5m"\ndatabase_group = "db"\n'
        'database = "crm"\nuser = "crm"\npassword_file = "/etc/password"',
        'http = false\nping = "10.0.0.1"',
        'http = false\narp = "10.0.0.1"\ninterface = "eth0"',
        'secret_file = "/etc/password"',
        'status = [200]\nbody = "ok"\nhost = "crm.example.com"\nca_file = "/etc/ca.pem"',
    ],
    "Group": [
        'routes = [{ destination = "10.1.0.0/16", gateway = "10.0.0.1" }]',
        'rules = [{ priority = 9, table = 100, source = "10.0.0.102" }]',
        'virtual_mac = "02:00:00:00:00:01"',
        'track_interfaces = ["eth0"]',
        'stop_within = "1m"',
        'node_attributes.site = "a"',
        'track_checks = ["alive"]',
        'status_checks = ["alive"]',
        'track_gateway = "10.0.0.1"',
        'end_to_end_check = "alive"',
        "prefer.n1 = 100",
        'colocate_with = ["db"]',
        'anti_colocate_with = ["db"]',
        'start_after = ["db"]',
        'service = [{ name = "app", driver = "systemd", unit = "app.service" }]',
        'job = [{ name = "a", command = "/bin/true", user = "root" }]',
    ],
    "Route": ['interface = "eth0"', 'source = "10.0.0.102"'],
    "Rule": ['destination = "10.1.0.0/16"'],
    "Service": [
        'monitor.command = "/bin/true"',
        'secrets.password = "/etc/password"',
        'monitor_checks = ["alive"]',
        "pool_checks = []",  # A check needs a clone; see test_overload.py.
        'restart_with_primary = "db"',
        "private_ports = [8000]",
        'version_file = "/opt/app/VERSION"',
        'ready_checks = ["alive"]',
    ],
    "Job": ['environment.MODE = "a"', 'secrets.password = "/etc/password"'],
    "Backends": [
        'role = "replicas"\nmax_lag_bytes = 1000',
        'group = false\nport = false\naddresses = ["10.0.0.21:80"]',
    ],
    "Backend health check": ['host = "crm.example.com"'],
    "hook": ['promote = "/bin/true"\ndemote = "/bin/true"'],
    "ocf": ['parameters.state = "/run/a"', "notify = false", "monitor_in_maintenance = true"],
    "postgresql": [
        *SERVER,
        'never_promote = ["n3"]',
        'pg_hba = ["host all all 10.0.0.0/24 scram-sha-256"]',
        'tls = { ca_file = "/etc/ca.pem", cert_file = "/etc/c.pem", key_file = "/etc/k.pem" }',
        'backup.repository = "/srv/backups"',
        'bin_directory = "/opt/bin"\ndata_directory = "/srv/data"\nconfig_directory = "/etc/db"',
        'log_file = "/var/log/db.log"',
    ],
    "postgresql.backup": [
        'drill_directory = "/srv/drill"\nencryption_key_file = "/etc/backup.key"\nstanza = "crm"',
        'repository = "s3://backups/crm"\ns3_endpoint = "s3.example.com"\nca_file = "/etc/ca.pem"\n'
        's3_key_file = "/etc/s3.key"\ns3_secret_file = "/etc/s3.secret"',
        f'repository = "tls://backup.example.com/srv/backups"\n{TLS}',
        "options.process-max = 2",
    ],
    "mysql": [
        *SERVER,
        'tls = { ca_file = "/etc/ca.pem", cert_file = "/etc/c.pem", key_file = "/etc/k.pem" }',
        'socket = "/run/mysqld/a.sock"\nconfig_file = "/etc/my.cnf"',
    ],
    "mariadb": [
        *SERVER,
        'provider_options."gcache.size" = "1G"',
        'suspect_timeout = "4s"',
        'backup = { repository = "/srv/backups", encryption_key_file = "/etc/backup.key" }',
    ],
    "mongodb": [
        'parameters."net.maxIncomingConnections" = 200',
        LIMITS,
        'tls = { ca_file = "/etc/ca.pem", pem_file = "/etc/server.pem" }',
        'config_file = "/etc/mongod.conf"',
    ],
    "haproxy": [
        PEER,
        'acme_thumbprint_file = "/etc/thumbprint"',
        *PROXIES,
        'directives = ["option dontlognull"]',
        'routes = [{ path = "/websocket", port = 8072 }]\nresponse_timeout = "5m"',
        'max_requests = 4\nqueue_timeout = "1m"\nqueue_port = 7519',
        'trusted_proxies = ["10.0.1.0/24"]',
        'listen = false\nsocket = "/run/haproxy/admin.sock"\nbackend = "app"',
    ],
    "nginx": [
        *PROXIES,
        'directives = ["client_max_body_size 10m;"]',
        'listen = false\nupstream_file = "/etc/nginx/conf.d/app.conf"',
    ],
    "aws-elb": [
        *BALANCER,
        'instances = { n1 = "i-0123456789abcdef0", n2 = "i-0123456789abcdef1" }',
        'endpoint = "https://elb.example.com"',
    ],
    "gcp-lb": [*BALANCER, 'region = "europe-west1"', 'endpoint = "https://compute.example.com"'],
    "pgbouncer": [
        CERTIFICATE,
        'server_ca_file = "/etc/ca.pem"',
        "parameters.verbose = 1",
        LIMITS,
        'session_databases = ["postgres"]',
    ],
    "shared-mount": ['copies_command = "/bin/true"'],
}
"""Groups of keys that are valid together. `false` removes a key that the table would have."""


def documented_tables() -> Iterator[tuple[str, type[Struct]]]:
    yield from ((heading, struct) for heading, _, struct in GENERATOR["SECTIONS"])
    for name in registry.BUILTIN:
        settings = registry.load(name).settings_type
        yield name, settings
        yield from ((f"{name}.{key}", each) for key, each in GENERATOR["nested_tables"](name))


def table_at(tree: Any, path: tuple[str | int, ...]) -> dict[str, Any]:
    """Return the table at `path`, which is added if it is missing."""
    for step, following in zip(path, (*path[1:], ""), strict=True):
        if isinstance(step, str):
            tree.setdefault(step, [] if isinstance(following, int) else {})
        elif step == len(tree):
            tree.append({})
        tree = tree[step]
    return tree


def add_table(tree: dict[str, Any], name: str) -> dict[str, Any]:
    """Add a table with the keys that it needs, and the service that contains it."""
    if parent := PARENTS.get(name, name.rpartition(".")[0]):
        add_table(tree, parent)
    path, keys = PLACES[name]
    table = table_at(tree, path)
    table |= {"name": "app", "driver": name} if name in registry.BUILTIN else {}
    table |= tomllib.loads(keys)
    return table


def set_key(table: dict[str, Any], name: str, struct: type[Struct], key: str) -> None:
    if key in table:
        return
    for values in map(tomllib.loads, VALUES.get(name, ())):
        if key in values:
            removed = [each for each in table if values.get(each) is False]
            table |= values
            for each in removed:
                del table[each]
            return
    [field] = [each for each in structs.fields(struct) if each.encode_name == key]
    annotation = get_type_hints(struct, include_extras=True)[field.name]
    examples = [text for meta in declared(annotation, Meta) for text in meta.examples or ()]
    text = examples[0] if examples else GENERATOR["default_text"](field).strip("`")
    assert text not in ("unset", "required", "[]", "{}"), f"add a value of {key} to VALUES"
    table |= tomllib.loads(f"{key} = {text}")


@pytest.mark.parametrize(
    ("name", "struct", "key"),
    [
        pytest.param(name, struct, key, id=f"{name}.{key}")
        for name, struct in documented_tables()
        for key in struct.__struct_encode_fields__
        if key != getattr(struct, "INLINE", None)
    ],
)
def test_key_can_be_set(name: str, struct: type[Struct], key: str) -> None:
    tree = tomllib.loads(BASE)
    set_key(add_table(tree, name), name, struct, key)
    result = parse(tomlkit.dumps(tree))
    assert result.config is not None, "\n".join(map(str, result.errors))
    assert key in table_at(to_tables(result.config, defaults=True), PLACES[name][0])
