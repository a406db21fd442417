"""The layout, the accessibility and the script of the dashboard, with a scripted agent.

Screenshots are saved in build/screenshots. docs/images/dashboard.png is a copy of app.png.
"""

import dataclasses

import pytest
from selenium.webdriver import Keys
from selenium.webdriver.support.wait import WebDriverWait

from hamgr.admin.operations.groups import RestartGroup
from hamgr.model.operation import Checkpoint, OperationState
from hamgr.model.records import Request
from tests.support.dashboard.browser import (
    DESKTOP,
    PHONE,
    accessibility_findings,
    chromium,
    emulate,
    page_size,
    screenshot,
    visit,
    wait_for,
)
from tests.support.dashboard.scenes import SCENES
from tests.support.dashboard.site import TOKEN, serve

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
PAGES = ("health", "groups", "groups/crm", "nodes", "nodes/n2", "incidents", "operations", "report")


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.mark.parametrize("name", SCENES)
def test_overview_fits_the_first_screen(browser, tmp_path, name):
    with serve(SCENES[name], tmp_path) as site:
        emulate(browser, DESKTOP)
        visit(browser, site.url)
        screenshot(browser, name)
        assert page_size(browser) == DESKTOP
        assert not accessibility_findings(browser)
        emulate(browser, PHONE)
        screenshot(browser, f"{name}-phone")
        assert page_size(browser)[0] == PHONE[0]


@pytest.mark.parametrize(("size", "scheme"), [(DESKTOP, "light"), (PHONE, "dark")])
def test_pages_are_accessible_and_fit_the_width(browser, tmp_path, size, scheme):
    with serve(SCENES["failover"], tmp_path) as site:
        emulate(browser, size, scheme)
        for path in ("", *PAGES, f"incidents/{site.agent.changed_at * 1000:.0f}"):
            visit(browser, site.url + path)
            screenshot(browser, f"{scheme}-{path.replace('/', '-')}")
            assert (page_size(browser)[0], accessibility_findings(browser)) == (size[0], []), path


def test_updates_keep_the_input_and_outdated_data_is_marked(browser, tmp_path):
    with serve(SCENES["healthy"], tmp_path) as site:
        visit(browser, site.url + "groups")
        wait_for(browser, "#filter").send_keys("crm")
        site.agent.change(SCENES["failover"])
        wait_for(browser, '[data-group="crm"][data-active="n2"]:not([hidden])')
        wait_for(browser, 'main:has(#filter:focus) [data-group="web"][hidden]')
        visit(browser, site.url)
        site.is_paused = True
        wait_for(browser, ".stale #headline.unknown")
        site.is_paused = False
        wait_for(browser, "body:not(.stale) #headline.degraded")
    wait_for(browser, ".stale #headline.unknown")


def test_operation_by_keyboard_shows_its_effect_steps_and_failure(browser, tmp_path):
    with serve(SCENES["healthy"], tmp_path) as site:
        emulate(browser, DESKTOP)
        visit(browser, site.url + "groups/tryton")
        while browser.switch_to.active_element.get_attribute("data-action") != "restart":
            browser.switch_to.active_element.send_keys(Keys.TAB)
        browser.switch_to.active_element.send_keys(Keys.ENTER)
        wait_for(browser, "#token:focus").send_keys("wrong", Keys.ENTER)
        wait_for(browser, "#result.failed")
        assert "n3" in wait_for(browser, "#preview li").text and not site.agent.actions
        assert not accessibility_findings(browser)

        request = Request(
            id="1", kind="operation", operation=RestartGroup("tryton").as_operation(9)
        )
        site.agent.answer = request
        wait_for(browser, "#token:focus").send_keys(TOKEN, Keys.ENTER)
        WebDriverWait(browser, 60).until(lambda _: site.agent.actions)
        for state, level in ((OperationState.RUNNING, "ready"), (OperationState.FAILED, "failed")):
            checkpoint = Checkpoint(state=state, log=("draining n1", "restarting tryton on n1"))
            requests = (request.with_checkpoint(checkpoint),)
            site.agent.change(dataclasses.replace(site.agent.scene, requests=requests))
            wait_for(browser, f"#steps:has(li + li) + #result.{level}")
            screenshot(browser, f"operation-{state}")
        assert [each.procedure for each in site.agent.actions] == [RestartGroup.name]
        browser.switch_to.active_element.send_keys(Keys.ESCAPE)
        wait_for(browser, '[data-action="restart"]:focus')
        visit(browser, site.url + "operations")
        wait_for(browser, "#operation-1 .badge.failed")


def test_standby_that_leaves_a_group_is_not_shown_as_a_success(browser, tmp_path):
    with serve(SCENES["healthy"], tmp_path) as site:
        site.agent.answer = Request(id="1", kind="standby", state="done", remaining_groups=("crm",))
        visit(browser, site.url + "nodes/n1")
        wait_for(browser, '[data-action="standby"]').click()
        token = wait_for(browser, "#token:focus")
        screenshot(browser, "standby")
        token.send_keys(TOKEN, Keys.ENTER)
        assert "crm" in wait_for(browser, "#result.degraded").text


def test_action_whose_effect_has_changed_needs_another_confirmation(browser, tmp_path):
    with serve(SCENES["failover"], tmp_path) as site:
        site.agent.answer = Request(id="1", kind="standby", state="done")
        visit(browser, site.url + "nodes/n1")
        wait_for(browser, '[data-action="standby"]').click()
        token = wait_for(browser, "#token:focus")
        assert "takes over crm" not in wait_for(browser, "#preview").text
        site.agent.change(SCENES["healthy"])
        wait_for(browser, "#health.healthy")
        token.send_keys(TOKEN, Keys.ENTER)
        wait_for(browser, "#result.unknown")
        assert "takes over crm" in wait_for(browser, "#preview").text and not site.agent.actions
        wait_for(browser, "#token:focus").send_keys(TOKEN, Keys.ENTER)
        wait_for(browser, "#result.healthy")
        assert len(site.agent.actions) == 1
