"""The Tryton example's servers on Patroni. HAProxy takes the place and the port of PgBouncer."""

import time
from contextlib import suppress

from tests.bench.crm.patroni import API_PORT, Patroni
from tests.integration.postgresql import application_cache, tryton, tryton_cache
from tests.integration.postgresql.crm import load_dump
from tests.integration.postgresql.tryton_cache import FILES
from tests.integration.postgresql.writer import PASSWORD
from tests.lab import netns
from tests.lab.spec import CLIENT, address, namespace

_CACHE_S = 6
"""Until `clean_timeout` has passed, the other servers refuse the new company's records."""
_HAPROXY = """
global
    maxconn 1000
defaults
    timeout connect 2s
    timeout client 30m
    timeout server 30m
    timeout check 5s
    option redispatch 1
listen database
    bind 127.0.0.1:6432
    option httpchk GET /primary
    default-server check port {api_port} inter 500ms fall 1 rise 1 on-marked-down shutdown-sessions
{databases}
listen users
    bind :80
    mode http
    balance leastconn
    option forwardfor
{servers}
"""
"""The checks follow a switchover much sooner than those of Patroni's own sample."""


def start_tryton(patroni: Patroni) -> str:
    """Start HAProxy and Tryton on each database node, and return the address for the users."""
    cluster, lab, cached = patroni.cluster, patroni.lab, tryton_cache.installation()
    load_dump(cluster, patroni.primary(), cached)

    def servers(port: int) -> str:
        return "\n".join(f"    server {name} {address(name, 1)}:{port}" for name in cluster.nodes)

    file = lab.directory / "haproxy.cfg"
    file.write_text(
        _HAPROXY.format(api_port=API_PORT, databases=servers(5432), servers=servers(tryton.PORT))
    )
    gunicorn = [
        *("env", f"PGPASSWORD={PASSWORD}", f"TRYTOND_CONFIG={FILES}/trytond.conf"),
        *(f"TRYTOND_DATABASE_NAMES={tryton.DATABASE}", "PYTHONDONTWRITEBYTECODE=1"),
        *application_cache.script(cached, "gunicorn"),
        *("-c", f"{FILES}/gunicorn.conf.py", "trytond.application:app"),
    ]
    for name, argv in (("haproxy", ["haproxy", "-f", str(file)]), ("tryton", gunicorn)):
        for node in map(lab.nodes.__getitem__, cluster.nodes):
            node.cgroup.below(name).start(node.namespace, node.joined(argv), node.log(name))
    apis = [tryton.Api(address(name, 1)) for name in cluster.nodes]

    def log_in() -> bool:
        with suppress(tryton.ApiError):
            for api in apis:
                api.log_in()
            return True
        return False

    with netns.entered(namespace(lab.spec.name, CLIENT)):
        cluster.wait(log_in, "all Tryton servers")
        apis[0].create_company()
    time.sleep(_CACHE_S)
    return address(cluster.nodes[0], 1)
