"""The driver gcp-lb with Google's real client, against a stand-in for the API."""

import pytest

from tests.integration.balancers.compute_api import running_api
from tests.integration.balancers.compute_description import deviations
from tests.integration.balancers.support import running_balancer
from tests.integration.field.support import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

KEYS = """
project = "shop"
backend_service = "app"
endpoint_group = "app"
instances = { n1 = "zone-a/vm1", n2 = "zone-a/vm2", n3 = "zone-b/vm3" }
backends = { group = "app", port = 8000 }
algorithm = "least-connections"
drain_timeout = "15s"
"""


@pytest.mark.parametrize(
    "region", [pytest.param("", marks=pytest.mark.affected("driver:gcp-lb")), "europe-west1"]
)
def test_endpoints_follow_the_group_and_foreign_ones_stay(region, tmp_path, monkeypatch):
    def instances():
        return {zone: sorted(e["instance"] for e in each) for zone, each in api.endpoints.items()}

    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "account.json"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    scope = f"regions/{region}" if region else "global"
    with running_api(scope) as api, running_balancer("gcp-lb") as balancer:
        api.write_credentials(tmp_path / "account.json")
        api.endpoints["zone-a"].append({"instance": "other", "ipAddress": "10.0.9.9", "port": 8000})
        api.throttled = 1
        balancer.start(f'{KEYS}region = "{region}"\nendpoint = "{api.url}/compute/v1/"')
        wait_until(lambda: balancer.backends or balancer.details.problem, "the first report")
        assert balancer.details.problem == ""
        balancer.wait_states(n1="up", n2="up", n3="up")
        assert instances() == {"zone-a": ["other", "vm1", "vm2"], "zone-b": ["vm3"]}
        assert api.service["localityLbPolicy"] == "LEAST_REQUEST"
        assert api.service["connectionDraining"] == {"drainingTimeoutSec": 15}
        check = api.check["httpHealthCheck"]
        assert (check["port"], check["requestPath"]) == (7412, "/groups/app/health")

        api.rejects_changes = True
        balancer.up = {"n1": True, "n2": False}
        wait_until(lambda: "over quota" in balancer.details.problem, "the failure is reported")
        api.rejects_changes = False
        wait_until(lambda: instances() == {"zone-a": ["other", "vm1"], "zone-b": []}, "detachment")
        balancer.wait_states(n1="up", n2="out", n3="out")


def test_failed_zone_does_not_block_the_others(tmp_path, monkeypatch):
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "account.json"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with running_api("global") as api, running_balancer("gcp-lb") as balancer:
        api.write_credentials(tmp_path / "account.json")
        del api.endpoints["zone-a"]
        balancer.start(f'{KEYS}endpoint = "{api.url}/compute/v1/"')
        wait_until(lambda: api.endpoints["zone-b"], "n3 is attached")
        wait_until(lambda: "zone-a" in balancer.details.problem, "the failure is reported")
        balancer.up["n3"] = False
        wait_until(lambda: not api.endpoints["zone-b"], "n3 is detached")


@pytest.mark.parametrize(
    ("path", "body", "answer"),
    [
        ("backendService/app", {}, {}),
        ("backendServices/App", {}, {}),
        ("backendServices/app?force=1", {}, {}),
        ("backendServices/app", {"localityLbPolicy": "LEAST_CONNECTIONS"}, {}),
        ("backendServices/app", {"connectionDraining": {"drainingTimeoutSec": "15"}}, {}),
        ("backendServices/app", {}, {"error": {"errors": [{"text": "no"}]}}),
    ],
)
def test_description_rejects_a_wrong_call(path, body, answer):
    url = f"/compute/v1/projects/shop/global/{path}"
    assert len(list(deviations("PATCH", url, body, 200, answer))) == 1
