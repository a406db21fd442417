"""Tests with systemd or data use installed nodes. See docs/developer/testing.md."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

INTEGRATION = Path(__file__).resolve().parents[1] / "integration"

OTHER_HARNESS = re.compile(
    r"""
    \bsystemd=(?!False) | "--(?:systemd|units)"                      # a lab with systemd
    | \b(?:running_cluster|prepared_cluster|running_crm)\b           # a lab with a database
    | \b(?:server_units|server_host|ServerHost|SystemdNode)\b        # a single container
    | \bsystemd(?:\.units\ import\b|\ import\ units\b)
    | "(?:initdb|mariadb-install-db)"(?!:)                           # a server on this machine
    """,
    re.VERBOSE,
)
EXEMPT = frozenset(
    {
        "conftest.py",  # Defines the fixtures of the modules below.
        "lab/test_systemd_nodes.py",  # The lab's systemd mode is part of the product.
        "postgresql/application_cache.py",  # This and the next two serve the benchmarks.
        "postgresql/cluster.py",
        "postgresql/crm.py",
    }
)
NOT_YET_MOVED = frozenset(
    {
        "backup/mariadb_server.py",
        "backup/test_mariadb_replay.py",
        "backup/postgresql_server.py",
        "backup/test_user_code.py",
        "balancers/test_cluster.py",
        "balancers/test_proxies.py",
        "balancers/test_traffic.py",
        "balancers/test_unit.py",
        "balancers/test_web_applications.py",
        "crm/test_shared_mount.py",
        "databases/mariadb_cluster.py",
        "databases/test_mariadb.py",
        "databases/test_ocf_databases.py",
        "databases/test_postgresql.py",
        "field/test_apply_latency.py",
        "field/test_samples.py",
        "lab/test_agent_killed.py",
        "lab/test_forced_stop.py",
        "lab/test_non_exclusive.py",
        "lab/test_services.py",
        "mongodb/test_single_server.py",
        "monitoring/test_postgresql.py",
        "mysql/test_single_server.py",
        "postgresql/machine.py",
        "postgresql/test_balancing.py",
        "postgresql/test_crm.py",
        "postgresql/test_failover.py",
        "postgresql/test_lag.py",
        "postgresql/test_maintenance.py",
        "postgresql/test_managed_state.py",
        "postgresql/test_operation.py",
        "postgresql/test_outages.py",
        "postgresql/test_pgbouncer.py",
        "postgresql/test_planned_moves.py",
        "postgresql/test_pooling.py",
        "postgresql/test_repairs.py",
        "postgresql/test_rewind.py",
        "postgresql/test_scratch.py",
        "postgresql/test_single_server.py",
        "postgresql/test_wal.py",
        "postgresql/test_witness.py",
        "security/test_resource_agent.py",
        "systemd/systemd_node.py",
        "systemd/test_systemd_agent.py",
        "systemd/test_systemd_unit.py",
        "systemd/test_units.py",
        "systemd/test_units_agent.py",
        "systemd/test_units_changes.py",
        "systemd/test_units_outages.py",
        "systemd/units.py",
    }
)
"""Never add a module. Remove one when it has moved to installed nodes."""
ADOPTED_SERVER = "databases/test_adopted_server.py"
"""A new module that breaks the rule. It has its own test, so that it hides no other module."""


def modules_with_other_harness() -> set[str]:
    return {
        path.relative_to(INTEGRATION).as_posix()
        for path in INTEGRATION.rglob("*.py")
        if OTHER_HARNESS.search(path.read_text())
    }


def test_no_new_module_runs_systemd_or_data_outside_installed_nodes() -> None:
    new = modules_with_other_harness() - EXEMPT - NOT_YET_MOVED - {ADOPTED_SERVER}
    assert not new, f"use installed nodes in {sorted(new)}; see docs/developer/testing.md"


@pytest.mark.xfail(raises=AssertionError, reason="it starts both databases on this machine")
def test_adopted_server_is_tested_on_installed_nodes() -> None:
    assert ADOPTED_SERVER not in modules_with_other_harness()


def test_list_has_no_module_that_has_moved() -> None:
    moved = NOT_YET_MOVED - modules_with_other_harness()
    assert not moved, f"remove {sorted(moved)} from NOT_YET_MOVED"


@pytest.mark.parametrize(
    "source, is_found",
    [
        ('running_lab("web", systemd=True)', True),
        ('running_cluster("pg")', True),
        ("def machine(server_units):", True),
        ("from tests.integration.systemd.units import booted", True),
        ('run("initdb", data)', True),
        ('running_lab("vip", systemd=False)', False),
        ("running(Postgresql)", False),
    ],
)
def test_other_harnesses_are_detected(source: str, is_found: bool) -> None:
    assert bool(OTHER_HARNESS.search(source)) == is_found
