"""One installed CRM cluster, which all tests of the suite leave healthy and with its data."""

import secrets
from collections.abc import Iterator

import pytest

from tests.integration.drills.crm_site import Crm, installed_crm


@pytest.fixture(scope="package")
def installed() -> Iterator[Crm]:
    with installed_crm() as cluster:
        yield cluster


@pytest.fixture
def crm(installed: Crm) -> Iterator[Crm]:
    marker = secrets.token_hex(8)
    installed.sql(
        f"CREATE TABLE IF NOT EXISTS marker (text text); INSERT INTO marker VALUES ('{marker}')"
    )
    yield installed
    installed.site.heal()
    installed.healthy()
    assert marker in installed.sql("SELECT * FROM marker")
