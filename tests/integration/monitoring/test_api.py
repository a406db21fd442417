"""The role endpoints and the actions, against real agents."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.field.support import wait_until
from tests.integration.monitoring.web_lab import NODES, PROBE_PORT, URL, WebLab
from tests.lab.spec import GROUP

pytestmark = pytest.mark.nightly


def roles(web: WebLab, node: str) -> tuple[int, ...]:
    """Return the status codes of primary, replica and health."""
    return tuple(
        web.request(node, f"/groups/{GROUP}/{role}", port=PROBE_PORT).status
        for role in ("primary", "replica", "health")
    )


@pytest.mark.affected
def test_role_endpoints_follow_a_switchover_that_the_history_records(web: WebLab) -> None:
    holder = web.holder()
    target = web.other(holder)
    assert (roles(web, holder), roles(web, target)) == ((200, 503, 200), (503, 200, 200))
    assert web.request(holder, f"/groups/{GROUP}/primary", method="OPTIONS").status == 200
    assert web.request(holder, "/groups/other/primary").status == 404
    # Hooks report no lag, and an unknown lag must not pass a limit.
    assert web.request(target, f"/groups/{GROUP}/replica?lag=1GB").status == 503

    assert web.act(holder, "switchover", group=GROUP, to=target).status == 200
    expected = ((503, 200, 200), (200, 503, 200))
    wait_until(lambda: (roles(web, holder), roles(web, target)) == expected, "the roles swap")
    assert f"web:127.0.0.1@{holder}" in web.lab.hamgr(holder, "history", "--plan").stdout


@pytest.mark.parametrize(
    ("action", "subject"), [("standby", {"node": "n3"}), ("maintenance", {"group": GROUP})]
)
def test_history_names_the_client_of_each_action(
    web: WebLab, action: str, subject: dict[str, str]
) -> None:
    def mentions() -> int:
        return web.lab.hamgr("n1", "history", "--plan", "-n", "1000").stdout.count(
            "web:127.0.0.1@n2"
        )

    for on in (True, False):
        before = mentions()
        assert web.act("n2", action, **subject, on=on).status == 200
        assert mentions() > before


@pytest.mark.affected
def test_no_action_without_the_token_or_from_another_origin(web: WebLab) -> None:
    holder, body, path = web.holder(), {"group": GROUP}, "/api/v1/actions/switchover"
    valid = {"Authorization": f"Bearer {web.token}"}
    for headers, status in (
        ({}, 401),
        ({"Authorization": f"Bearer {web.token[:-1]}"}, 401),
        ({**valid, "Origin": "https://evil.example"}, 403),
        ({**valid, "Origin": "null"}, 403),
        ({**valid, "Host": "evil.example", "Origin": "http://evil.example"}, 403),
    ):
        assert web.request(holder, path, body, headers=headers).status == status, headers
    assert web.request(holder, path, body, headers=valid, port=PROBE_PORT).status == 404
    assert web.request(holder, "/api/v1/status", headers={"Host": "evil.example"}).status == 403
    assert web.act(holder, "switchover", group="other").status == 409
    assert web.holder() == holder


@pytest.mark.parametrize(
    "fault",
    [pytest.param("freeze", marks=pytest.mark.affected("Monitoring")), "kill_agent", "isolate"],
)
def test_former_holder_stops_answering_before_its_successor_begins(web: WebLab, fault: str) -> None:
    holder = web.holder()
    others = [node for node in NODES if node != holder]
    assert roles(web, holder)[0] == 200
    getattr(web.lab, fault)(holder)
    wait_until(lambda: any(roles(web, node)[0] == 200 for node in others), "a new primary")
    assert roles(web, holder)[0] == 503
    if fault != "isolate":
        assert roles(web, holder) == (503, 503, 503)
        wait_until(lambda: web.health(holder) not in ("healthy", ""), "the status is not healthy")


def test_generated_requests_cause_no_server_error(web: WebLab, tmp_path: Path) -> None:
    # The role endpoints answer 503 by design, so that status is no server error here.
    (tmp_path / "schemathesis.toml").write_text(
        '[checks.not_a_server_error]\nexpected-statuses = ["2xx", "3xx", "4xx", "503"]\n'
    )
    checks = "not_a_server_error,status_code_conformance,response_schema_conformance"
    argv = [
        *(sys.executable, "-c", "from schemathesis.cli import schemathesis as main; main()"),
        *("run", f"{URL}/api/v1/openapi.json", f"--checks={checks}", "--max-examples=30"),
        *("--seed=1", "--phases=coverage,fuzzing", "--request-timeout=90"),
        *("--suppress-health-check=all", f"--header=Authorization: Bearer {web.token}"),
    ]
    result = subprocess.run(
        web.lab.nodes["n1"].joined(argv), cwd=tmp_path, capture_output=True, text=True, check=False
    )
    web.act("n1", "maintenance", on=False)
    web.lab.hamgr("n1", "operation", "wait")
    assert web.lab.hamgr("n1", "cluster", "start").returncode == 0
    assert result.returncode == 0, result.stdout + result.stderr
    assert "Traceback" not in web.lab.nodes["n1"].log("web").read_text()
