"""Chromium stays logged in to each shipped profile when a node loses its power."""

import secrets

import pytest

from tests.integration.app.harness import formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.real_browser import PAGES, logged_in
from tests.integration.postgresql import tryton_cache

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("profile", PAGES)
def test_login_outlasts_the_nodes_that_have_served_it(profile: str) -> None:
    if profile == "tryton":
        tryton_cache.installation(web_client=True)
    with formed_cluster(PRODUCTS[profile]) as cluster:
        app = cluster.app
        app.install()
        if profile == "tryton":  # Its wizard for the first login would hide all other pages.
            skip = "UPDATE ir_module_config_wizard_item SET state = 'done'"
            cluster.site.nodes[0].run(f'hamgr app run -- psql -c "{skip}"')
        with logged_in(app) as user:
            parts = ("db", "address", *(["app"] if app.product.single_server else []))
            for node in {app.holder(part) for part in parts}:
                cluster.wait_healthy()
                # The browser has never seen this record, so it cannot come from its cache.
                reference = secrets.token_hex(6)
                app.log_in().write(reference)
                node.power_off()
                user.assert_sees(reference)
                cluster.site.heal()
