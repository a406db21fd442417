"""Derives an application's workers, pools and database memory from its smallest node. No I/O.

Every node runs the servers and a database. Each of the two gets half of the memory that the system
and other applications leave, and a vendor's rule for a dedicated server applies to that half.
"""

import math
import re
from collections.abc import Iterator, Mapping

from hamgr.config.apps.application import Application
from hamgr.config.apps.profile import WORKERS
from hamgr.config.apps.table import MARIADB, POSTGRESQL, REMOVED, StoredSize
from hamgr.config.schema import Config
from hamgr.model.errors import Finding
from hamgr.model.types import NodeName
from hamgr.options.values import Scalar
from hamgr.ports import Machine

CACHE_PARAMETER = {POSTGRESQL: "shared_buffers", MARIADB: "innodb_buffer_pool_size"}
_CACHE_SHARE = {POSTGRESQL: 0.25, MARIADB: 0.7}
"""Sources: PostgreSQL's manual, "Resource Consumption"; "MariaDB Memory Allocation"."""
_CACHE_STEP_MIB = 128
"""The default of both products, and the size of InnoDB's chunks."""
_SYSTEM_MIB = 1024
"""What is left to the system, hamgr, ZooKeeper, the proxies and the replicated files."""
_SYSTEM_MIB_MIN = 512
_WORKERS_MIN = 2
_WORKERS_MAX = 256
"""Apache's default limit. Each worker of each node can need a connection to the primary."""
_POOL_MIN = 20
_SPARE_CONNECTIONS = 10
"""Per node: for the schedulers, the checks, and requests that open a second connection."""
_SERVER_CONNECTIONS = 20
"""For hamgr, backups and administrators."""
_NODES_PLANNED = 5
"""Changing max_connections needs a restart, which adding a node must not usually need."""


def fitted(config: Config, name: str, machines: Mapping[NodeName, Machine]) -> StoredSize:
    """Return the size of an application, given the machine of each of its nodes.

    A change needs restarts, so a running application keeps its size while the machines do.
    """
    app = config.application(name)
    cores = min(machines[node].cores for node in app.nodes)
    memory_mib = min(machines[node].memory_mib for node in app.nodes)
    former = app.state.size
    # The memory that a machine reports varies with its kernel.
    is_same = cores == former.cores and math.isclose(memory_mib, former.memory_mib, rel_tol=0.05)
    if is_same and app.state.stage != REMOVED:
        return former
    free_mib = min(
        machines[node].memory_mib - _SYSTEM_MIB - _used_by_others_mib(config, name, node)
        for node in app.nodes
    )
    workers = 0
    if app.profile.workers:
        rule = app.profile.workers
        budget_mib = min(free_mib // 2, free_mib - app.adoption.cache_mib)
        workers = min(cores * rule.per_core, budget_mib // rule.memory_mib, _WORKERS_MAX)
        workers = max(workers, _WORKERS_MIN)
    steps = round(free_mib / 2 * _CACHE_SHARE[app.product] / _CACHE_STEP_MIB)
    cache_mib = 0 if app.adoption.node else max(steps, 1) * _CACHE_STEP_MIB
    return StoredSize(cores=cores, memory_mib=memory_mib, workers=workers, cache_mib=cache_mib)


def pool_size(app: Application) -> int:
    """Return the connections to one database with which no request of a node waits for another."""
    return max(_POOL_MIN, sum(map(app.concurrency, app.profile.server)) + _SPARE_CONNECTIONS)


def database_parameters(app: Application) -> dict[str, Scalar]:
    """Return the server's parameters that follow from the stored size and from the workers."""
    parameters: dict[str, Scalar] = {"max_connections": _max_connections(app)}
    cache_mib = app.state.size.cache_mib
    if cache_mib and app.product == POSTGRESQL:
        parameters["shared_buffers"] = f"{cache_mib}MB"
        # These are 3/4 and 1/16 of the database's half (PostgreSQL's wiki, "Tuning Your PostgreSQL
        # Server"). VACUUM uses no more than 1 GB.
        parameters["effective_cache_size"] = f"{3 * cache_mib}MB"
        parameters["maintenance_work_mem"] = f"{min(max(cache_mib // 4, 64), 1024)}MB"
    elif cache_mib:
        parameters["innodb_buffer_pool_size"] = f"{cache_mib}M"
    return parameters


def _max_connections(app: Application) -> int:
    if app.product == POSTGRESQL:
        sessions = map(app.render, app.profile.database.session_databases)
        per_node = pool_size(app) * len({app.database_name, *sessions})
    else:
        # No pooler limits the connections. A plugin such as CiviCRM opens a second one, and a
        # profile need not state its concurrency.
        per_node = max(2 * pool_size(app), 90)
    needed = per_node * max(len(app.nodes), _NODES_PLANNED) + _SERVER_CONNECTIONS
    # With a round number, most changes of the workers need no restart of the database.
    return max(math.ceil(needed / 100) * 100, app.adoption.max_connections)


def needed_mib(config: Config, node: NodeName) -> int:
    """Return the memory without which a node cannot run its applications, or 0 if it has none.

    Workers count only if hamgr has chosen their number: the operator may know their size better.
    """
    total = 0
    for app in _applications(config, node):
        total += _cache_mib(config, app)
        if app.state.size.workers and WORKERS not in app.table.settings:
            total += _workers_mib(app)
    return total + _SYSTEM_MIB_MIN if total else 0


def missing_memory(config: Config, node: NodeName, machine: Machine) -> Iterator[Finding]:
    """Yield a finding if the machine is too small to be this node."""
    needed = needed_mib(config, node)
    if needed > machine.memory_mib:
        caches = sorted({CACHE_PARAMETER[app.product] for app in _applications(config, node)})
        yield Finding(
            f"the workers and the database need {needed} MiB of memory, but this machine has "
            f"{machine.memory_mib} MiB",
            f"add memory, or lower settings.workers and {' and '.join(caches)} as "
            "docs/how-to/application.md#size says",
        )


def description(config: Config, name: str) -> str:
    """Return the values that apply after all overrides, for an application that has its groups."""
    app = config.application(name)
    values = [f"settings.workers={app.settings[WORKERS]}"] if WORKERS in app.settings else []
    parameters = _parameters(config, app)
    keys = (CACHE_PARAMETER[app.product], "max_connections")
    values += (f"{key}={parameters[key]}" for key in keys if key in parameters)
    if app.product == POSTGRESQL:
        values.append(f"pool_size={config.group[app.group('data')].service[0].settings.pool_size}")
    return ", ".join(values)


def _applications(config: Config, node: NodeName) -> list[Application]:
    return [app for app in config.applications.values() if node in app.nodes]


def _used_by_others_mib(config: Config, name: str, node: NodeName) -> int:
    return sum(
        _workers_mib(app) + (_cache_mib(config, app) or app.adoption.cache_mib)
        for app in _applications(config, node)
        if app.name != name
    )


def _workers_mib(app: Application) -> int:
    rule = app.profile.workers
    return int(app.settings[WORKERS]) * rule.memory_mib if rule else 0


def _parameters(config: Config, app: Application) -> dict[str, Scalar]:
    """Return the database's parameters. Of two spellings of a name, the server uses the last."""
    return {
        key.lower().replace("-", "_"): value
        for service in config.group[app.group("db")].service
        if service.effective_driver == app.product
        for key, value in service.settings.parameters.items()
    }


def _cache_mib(config: Config, app: Application) -> int:
    """Return the configured size of the database's cache, or 0 if that is not known."""
    value = _parameters(config, app).get(CACHE_PARAMETER[app.product], "")
    match = re.fullmatch(r"(\d{1,20}(?:\.\d+)?) *([BKMGT]?)B?", str(value).upper())
    if match is None:
        return 0
    default_unit = 8192 if app.product == POSTGRESQL else 1
    unit = 1024 ** "BKMGT".index(match[2]) if match[2] else default_unit
    return int(float(match[1]) * unit) >> 20
