"""What the dashboard says about a cluster, without a browser."""

import base64
import html
import json
import re
import threading
import time
from pathlib import Path
from urllib.parse import urldefrag, urljoin

import httpx
import pytest
from msgspec.structs import replace

from hamgr.config.specs import server_nodes
from hamgr.control import Timeline
from hamgr.model.event_log import EntryKind
from hamgr.model.operation import Checkpoint, Operation, OperationState, StepProgress
from hamgr.model.records import Request
from hamgr.model.types import RequestKind
from hamgr.ports import ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded
from hamgr.web.dashboard import pages, previews
from hamgr.web.dashboard.cluster import STALE_AFTER_S, DashboardView
from hamgr.web.dashboard.rendering import environment
from hamgr.web.monitoring.availability import Interval
from hamgr.web.monitoring.collector import Collector, PollResult
from hamgr.web.monitoring.event_log import new_entry
from hamgr.web.monitoring.incidents import incidents
from hamgr.web.monitoring.plots import plot_image
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.prediction import InjectedEvent, predict
from tests.support.dashboard.scenes import CRM, SCENES, VIEWER, Scene
from tests.support.dashboard.site import RECORDED_S, TOKEN, serve

pytestmark = pytest.mark.quick


NOW = 1.9e9
HOSTILE = "<img src=x> `<img src=y>` \"'><img src=z>"


def view_of(scene, age_s=0, *, is_strict=False):
    agent = scene.status(NOW, 30, Timeline())
    agent.databases["crm"]["db"] = replace(agent.databases["crm"]["db"], is_strict=is_strict)
    status = build_status(StatusInputs.from_agent(agent))
    return DashboardView(PollResult(time=NOW, status=status, agent=agent, samples={}), NOW + age_s)


def worst_effects(scene, **options):
    found = view_of(scene, **options).losses()
    return {node: each.effects[0].level for each in found for node in each.nodes}


@pytest.fixture(scope="module")
def http():
    with httpx.Client(trust_env=False, timeout=60) as client:
        yield client


@pytest.mark.parametrize(
    ("scene", "level"),
    [
        (SCENES["healthy"], "healthy"),
        *((SCENES[name], "degraded") for name in ("failover", "lag", "backup")),
        *((SCENES[name], "failed") for name in ("application", "disk", "firewall", "fencing")),
        (SCENES["isolated"], "failed"),
        (Scene(probe_errors={"check users": ""}), "unknown"),
        (Scene(silent=("n1",)), "unknown"),
    ],
)
def test_users_count_as_served_only_with_recent_evidence(scene, level):
    assert view_of(scene).headline.level == level
    assert view_of(scene).is_known == (scene is not SCENES["isolated"])
    outdated = view_of(scene, STALE_AFTER_S + 1)
    assert {each.level for each in (outdated.headline, *outdated.states.values())} == {"unknown"}
    assert not outdated.losses()


EXTERNAL = re.sub(r"10\.0\.0\.(1\d:2181)", r"10.9.0.\1", CRM)


@pytest.mark.parametrize(
    ("scene", "node"),
    [
        (SCENES["healthy"], "n1"),
        (SCENES["failover"], "n3"),
        (Scene(document=EXTERNAL, down=("n1",)), "n2"),
    ],
)
def test_next_failure_agrees_with_the_simulator(scene, node):
    state = InitialState(
        spec=scene.spec,
        plan=scene.plan,
        leader=VIEWER,
        up=scene.up,
        members=view_of(scene).agent.snapshot.members,
        active={name: at.active for name, at in scene.placed.items()},
        zookeeper=True,
        servers=server_nodes(scene.config),
    )
    prediction = predict(state, [[InjectedEvent(kind="crash", node=node)]])
    expected = "down" if worst_effects(scene)[node] == "failed" else "moves"
    assert prediction.outcome == expected, prediction.differences


def test_next_failure_and_previews_respect_the_state_of_the_database():
    assert worst_effects(SCENES["lag"]) == {"n1": "failed", "n2": "degraded", "n3": "degraded"}
    scene = Scene(document=EXTERNAL, down=("n1",))
    for is_strict in (False, True):
        assert (worst_effects(scene, is_strict=is_strict)["n3"] == "failed") == is_strict
        assert (
            bool(previews.preview(view_of(scene, is_strict=is_strict), "standby", "n3").refusal)
            == is_strict
        )
    assert previews.preview(view_of(scene), "restart-database", "crm/db").refusal
    assert "web" in previews.preview(view_of(Scene()), "stop", "lb").effects[0]


def covered_nodes(view):
    found = view.losses()
    return {node for each in found if each.effects[0].level == "healthy" for node in each.nodes}


@pytest.mark.parametrize(
    ("code", "subject", "covered"),
    [
        (ProblemCode.JOB_FAILED, "crm/db-backup", {"n1", "n2", "n3"}),
        (ProblemCode.NOT_REPLICATING, "crm/db/n3", {"n3"}),
        (ProblemCode.SERVICE_PROBLEM, "crm/n3", set()),  # A stray instance blocks the failover.
        (ProblemCode.STATE_DISK_FAILED, "n3", set()),  # The node cannot vote for a promotion.
        (ProblemCode.REHEARSAL_FAILED, "crm/db/n3", {"n3"}),
    ],
)
def test_loss_is_not_covered_while_a_problem_could_prevent_the_recovery(code, subject, covered):
    view = view_of(SCENES["healthy"])
    view.status = replace(view.status, problems=(degraded(code, subject, "a fault"),))
    assert covered_nodes(view) == covered


def test_loss_of_an_asynchronous_primary_is_not_covered():
    view = view_of(SCENES["healthy"])
    summary = view.agent.databases["crm"]["db"]
    members = tuple(replace(each, in_sync_set=each.node == "n1") for each in summary.members)
    view.agent.databases["crm"]["db"] = replace(summary, members=members)
    assert covered_nodes(view) == {"n2", "n3"}


def test_preview_refuses_a_standby_while_a_copy_of_the_files_is_missing():
    view = view_of(SCENES["healthy"])
    expected = replace(view.agent.expected, replicated_files=(("tryton", "files"),))
    view.agent = replace(view.agent, expected=expected)
    assert not previews.preview(view, "standby", "n3").refusal
    view.agent.service_details["tryton"] = {"files": ServiceDetails(warning="a brick is down")}
    assert previews.preview(view, "standby", "n3").refusal


@pytest.mark.ci
def test_every_link_and_button_works_and_no_page_passes_markup(http, tmp_path):
    scene = Scene(down=("n1",), backup_error=HOSTILE, probe_errors={"check users": HOSTILE})
    with serve(scene, tmp_path) as site:
        urls = [site.url]
        for url in urls:
            while "data-unavailable" in (reply := http.get(url)).text:
                time.sleep(0.1)
            assert reply.status_code == 200 and "<img src=" not in reply.text, url
            assert "default-src 'self'" in reply.headers["content-security-policy"]
            links = re.findall(r'(?:href|src)="(?!data:|\?)([^"]*)"', reply.text)
            assert not any(re.match(r"/|\w+:", each) for each in links), "a proxy may add a prefix"
            buttons = re.findall(r'data-action="(.*?)" data-subject="(.*?)"', reply.text)
            links += [f"/preview?action={action}&subject={subject}" for action, subject in buttons]
            urls += {urldefrag(urljoin(url, html.unescape(each))).url for each in links} - {*urls}
            for text in re.findall(r"data-request='(.*?)'", reply.text):
                request = json.loads(text)
                target = f"{site.url}api/v1/actions/{request['endpoint']}"
                refused = http.post(target, json=request["body"])
                assert refused.status_code == 401, "the request is valid, but needs the token"
        assert all(
            any(f"/{kind}/" in url for url in urls) for kind in ("groups", "nodes", "incidents")
        )
        assert "&lt;img" in http.get(site.url).text and not site.agent.actions
        for path in (
            "groups/x",
            "nodes/x",
            f"incidents/{10**400}",
            "preview?action=stop&subject=x",
        ):
            assert http.get(site.url + path).status_code == 404

        assert "role" in http.get(site.url + "groups/crm/primary").json()
        site.agent.is_down = True
        while site.collector.latest.agent:
            time.sleep(0.1)
        for url in (each for each in urls if not re.search(r"preview|api/|\.css|\.js", each)):
            assert 'id="health" class="badge unknown"' in http.get(url).text, url


@pytest.mark.parametrize(
    ("settings", "offered"),
    [
        ({"token_file": ""}, set()),
        ({"allow_operations": False}, {"switchover", "maintenance-on", "standby"}),
    ],
)
def test_only_permitted_actions_are_offered(http, tmp_path, settings, offered):
    with serve(Scene(), tmp_path, **settings) as site:
        text = "".join(
            http.get(site.url + path).text for path in ("groups/crm", "nodes/n1", "operations")
        )
    assert set(re.findall(r'data-action="(.*?)"', text)) == offered


def test_problems_are_shown_while_the_disk_hangs(http, tmp_path, monkeypatch):
    disk, reads, report = threading.Event(), [], Collector.report

    def hanging(*arguments):
        reads.append(arguments)
        disk.wait()
        return report(*arguments)

    monkeypatch.setattr(Collector, "report", hanging)
    with serve(SCENES["failover"], tmp_path) as site:
        try:
            for _ in range(12):
                page = http.get(site.url).text
                assert all(
                    each in page
                    for each in ("node_offline/n1", "last-failover", "data-unavailable")
                )
            assert len(reads) == 1
        finally:
            disk.set()


def test_plots_fit_the_data_and_mark_incidents(tmp_path):
    with serve(SCENES["failover"], tmp_path) as site:
        report = site.collector.report(time.time() - 30 * 86400, time.time(), ["crm"])
    assert report.until - report.first_step < 1.1 * RECORDED_S
    [group] = (each for each in report.groups if each.plots)
    image = base64.b64decode(re.search(r'base64,(.*?)"', plot_image(report, group.plots[0]))[1])
    assert image.count(b'class="incident"') == len(report.incidents) >= 3


def test_overview_names_the_moved_groups_and_counts_only_problems(http, tmp_path):
    with serve(SCENES["failover"], tmp_path) as site:
        page = http.get(site.url).text
    footer = re.search(r'id="last-failover">(.*?)<', page)[1]
    assert "crm" in footer and "web" in footer
    headline, card = re.findall(r"(\d+) problem", page.partition('id="headline"')[2])[:2]
    assert headline == card


def test_ended_outage_does_not_continue_with_a_later_one():
    problem = replace(new_entry(EntryKind.PROBLEM, "maintenance/crm", NOW - 99, "on"), ended=NOW)
    parts = [Interval(NOW - 99, NOW - 90, "down"), Interval(NOW - 9, NOW, "down")]
    context = {"view": view_of(SCENES["disk"]), "past": {"report": {"until": NOW}}}
    events = environment().get_template("events.html").make_module(context)
    found = incidents([problem], {"crm": parts}, NOW)
    assert ["so far" in events.impact(each) for each in found] == [False, True]


def test_browser_can_confirm_the_origin_behind_a_proxy(http, tmp_path):
    proxied = {"Authorization": f"Bearer {TOKEN}", "Origin": "https://proxy.example:8443"}
    with serve(Scene(), tmp_path) as site:
        for headers, code in (
            ({}, 403),
            ({"Sec-Fetch-Site": "cross-site"}, 403),
            ({"Sec-Fetch-Site": "same-site"}, 403),
            ({"Sec-Fetch-Site": "same-origin", "Host": "rebound.example"}, 403),
            ({"Sec-Fetch-Site": "same-origin", "Authorization": ""}, 401),
            ({"Sec-Fetch-Site": "same-origin"}, 202),
        ):
            url = site.url + "api/v1/actions/maintenance"
            assert http.post(url, json={"on": True}, headers=proxied | headers).status_code == code
        assert len(site.agent.actions) == 1


def test_groups_that_need_a_failed_one_are_not_shown_as_serving():
    view = view_of(SCENES["disk"])
    assert {each.level for each in view.states.values()} == {"failed"}
    order = view.in_request_order(list(view.states))
    assert [name for name in order if name != "scheduler"] == ["web", "lb", "tryton", "crm"]


@pytest.mark.parametrize(
    ("kinds", "down_s", "is_planned"),
    [
        ([EntryKind.SWITCHOVER], 1, True),
        ([EntryKind.SWITCHOVER], 60, False),
        ([EntryKind.SWITCHOVER, EntryKind.FAILOVER], 1, False),
        ([], 1, False),
    ],
)
def test_only_a_brief_switchover_is_not_red(kinds, down_s, is_planned):
    moves = [new_entry(kind, "crm", NOW, "moved") for kind in kinds]
    [incident] = incidents(moves, {"crm": [Interval(NOW, NOW + down_s, "down")]}, NOW + 99)
    events = environment().get_template("events.html").make_module({})
    assert ("failed" not in events.mark(incident)) == is_planned


def test_bars_of_failovers_share_a_scale_and_switchovers_are_counted_apart(http, tmp_path):
    with serve(SCENES["failover"], tmp_path) as site:
        while "data-unavailable" in (page := http.get(site.url + "groups/crm").text):
            time.sleep(0.1)
    widths = map(float, re.findall(r'class="phases" style="width: (.*?)%', page))
    assert list(widths) == pytest.approx([100, 100 * 0.84 / 1.9], abs=1)
    assert re.findall(r"(?:Failovers|Switchovers)</dt><dd>(\d+)[^,<]*<", page) == ["1", "1"]


def test_remedy_links_to_the_manual_and_no_other_file_is_served(http, tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "MANUAL", str(Path(__file__).parents[3] / "docs"))
    with serve(SCENES["isolated"], tmp_path) as site:
        [link] = re.findall(r'href="(\./manual/.*?)"', http.get(site.url + "health").text)
        assert "hamgr recover --down" in http.get(urljoin(site.url, link)).text
        for path in ("%2e%2e/README.md", "%2fetc/passwd", "none.md"):
            assert http.get(f"{site.url}manual/{path}").status_code == 404


def test_overview_shows_an_application_as_one_thing_before_its_problem(http, tmp_path):
    with serve(SCENES["app-crashed"], tmp_path) as site:
        page = http.get(site.url).text
    parts = dict(re.findall(r'(?s)data-part="(\w+)".*?class="badge (\w+)"', page))
    assert [*parts][:3] == ["address", "proxy", "servers"] and "data-group" not in page
    assert {name for name, level in parts.items() if level != "healthy"} == {"servers"}
    assert page.index("data-part") < page.index("data-problem")


@pytest.mark.parametrize(
    "faults",
    [{}, {"lacks_files_period": True}, {"files_error": "full"}, {"has_common_period": False}],
)
def test_backups_are_green_only_with_a_period_for_database_and_files(faults, http, tmp_path):
    with serve(Scene(document=SCENES["app"].document, **faults), tmp_path) as site:
        page = http.get(site.url).text
    for start in ('id="backups"', 'data-part="backups"'):
        level = re.search(rf'(?s){start}.*?class="badge (\w+)"', page)[1]
        assert level == ("degraded" if faults else "healthy")


def test_long_step_has_a_bar_and_a_field_in_the_api(http, tmp_path, monkeypatch):
    progress = StepProgress(done=1, total=4, unit="files", remaining_s=190)
    checkpoint = Checkpoint(state=OperationState.RUNNING, progress=progress)
    operation = Operation(name="app restore", checkpoint=checkpoint)
    request = Request(id="1", kind=RequestKind.OPERATION, by="ann", operation=operation)
    original = Scene.status

    def status(*arguments, **options):
        agent = original(*arguments, **options)
        return replace(agent, snapshot=replace(agent.snapshot, requests=(request,)))

    monkeypatch.setattr(Scene, "status", status)
    with serve(Scene(), tmp_path) as site:
        for path in ("", "operations"):
            assert re.search(r'3m10s.*<progress[^>]*value="25"', http.get(site.url + path).text)
        [report] = http.get(site.url + "api/v1/operations").json()
    assert StepProgress(**report["progress"]) == progress
