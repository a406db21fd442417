"""The limits and checks that an application gets for busy and broken servers."""

from urllib.parse import urlsplit

import pytest

from hamgr.config.load import parse
from hamgr.model.types import SECOND
from tests.unit.config.applications import COMPLETE, MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.quick


def test_checks_wait_as_long_as_the_proxy():
    config = valid(stored_text(f'{TABLE}response_timeout = "15m"\n', COMPLETE))
    assert config.group["crm-proxy"].service[0].settings.response_time == 900 * SECOND
    for name in ("crm-health", "crm-web-alive"):
        assert config.check[name].limit_s > 900


@pytest.mark.parametrize(("path", "server"), [("/websockets", "web"), ("/websocket/up?a", "bus")])
def test_health_goes_to_the_server_of_its_route(path, server):
    config = valid(stored_text(TABLE, COMPLETE.replace("/health", path)))
    assert urlsplit(config.check["crm-health"].http).port == config.application("crm").ports[server]


def test_port_of_the_shared_queue_is_private():
    config = valid(stored_text(f"{TABLE}all_addresses = true\n", f"{MINIMAL}concurrency = 4\n"))
    port = config.group["crm-proxy"].service[0].settings.queue_port
    assert port in config.group["crm-db"].service[0].private_ports


def test_trusted_proxy_must_be_a_network():
    text = stored_text(f'{TABLE}trusted_proxies = ["balancer"]\n')
    (error,) = parse(text).errors
    assert text.splitlines()[error.line - 1].startswith("trusted_proxies")
