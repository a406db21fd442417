"""Clients of PgBouncer keep their sessions when the primary fails."""

import pytest

from tests.integration.postgresql.pooled import POOLER_PORT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


@pytest.mark.affected("PostgreSQL", "driver:pgbouncer", "driver:postgresql")
def test_idle_client_reaches_the_new_primary_after_a_power_cut(run):
    database = run.database
    former = database.holder()
    node = database.others(former)[0]
    with database.session("127.0.0.1", POOLER_PORT, on=node) as idle:
        idle.execute("INSERT INTO ledger VALUES ('pooled', 1)")
        former.power_off()
        database.holder(other_than=former)
        idle.execute("INSERT INTO ledger VALUES ('pooled', 2)")
