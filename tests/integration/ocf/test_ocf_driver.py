"""The OCF driver with scripted resource agents: exit statuses, environment and timing."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.adapters.attributes.store import Lifetime
from hamgr.adapters.process.client import CommandResult
from hamgr.config.specs import service_configs
from hamgr.drivers.ocf.agent import ResourceAgent, resource_agent
from hamgr.drivers.ocf.results import interpret
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import MILLISECOND, SECOND, ObservedState
from tests.integration.ocf.ocf_service import (
    GROUP,
    NODE,
    PROMOTABLE,
    SERVICE,
    Service,
    serve,
    write_agent,
)
from tests.support.processes import running
from tests.unit.config.files import HOOK, reading
from tests.unit.drivers.hook_driver import dies, written

pytestmark = pytest.mark.nightly


THING = ResourceAgent(name="ocf:test:thing")
HANGS = "trap '' TERM; echo $$ >{0}/pid; while :; do sleep 1; done"


# ---- Exit statuses


@pytest.mark.parametrize(
    "code, ok, found, reason",
    [
        (0, True, ObservedState.STARTED, ""),
        (7, True, ObservedState.STOPPED, ""),
        (8, True, ObservedState.PROMOTED, ""),
        (190, True, ObservedState.STARTED, "running, but degraded (exit status 190): slow"),
        (191, True, ObservedState.PROMOTED, "promoted, but degraded (exit status 191): slow"),
        (5, True, ObservedState.STOPPED, "not installed (exit status 5): slow"),
        (1, False, ObservedState.FAILED, "failed (exit status 1): slow"),
        (
            2,
            True,
            ObservedState.STOPPED,
            "invalid parameters on this node (exit status 2): slow",
        ),
        (4, False, ObservedState.FAILED, "insufficient privileges (exit status 4): slow"),
        (6, False, ObservedState.FAILED, "not configured correctly (exit status 6): slow"),
        (9, False, ObservedState.FAILED, "failed while promoted (exit status 9): slow"),
        (55, False, ObservedState.FAILED, "exit status 55: slow"),
        (-9, False, ObservedState.UNKNOWN, "killed by SIGKILL: slow"),
    ],
)
def test_probe_result(code: int, ok: bool, found: ObservedState, reason: str) -> None:
    result = interpret("probe", CommandResult(code, "", "slow\n"), promotable=True, active=False)
    assert (result.ok, result.state, result.reason) == (ok, found, reason)
    assert result.cannot_run is (code in (2, 5))


@pytest.mark.parametrize(
    "code, active, promotable, ok, found, reason",
    [
        (0, True, False, True, ObservedState.STARTED, ""),
        (8, True, False, True, ObservedState.STARTED, ""),
        (8, True, True, True, ObservedState.PROMOTED, ""),
        (0, False, True, True, ObservedState.STARTED, ""),
        (
            191,
            True,
            True,
            True,
            ObservedState.PROMOTED,
            "promoted, but degraded (exit status 191): x",
        ),
        (0, True, True, False, ObservedState.STARTED, "running, but not promoted: x"),
        (8, False, True, False, ObservedState.PROMOTED, "promoted, but should be a replica: x"),
        (7, True, True, False, ObservedState.STOPPED, "not running (exit status 7): x"),
        (1, True, True, False, ObservedState.FAILED, "failed (exit status 1): x"),
        (5, True, False, False, ObservedState.FAILED, "not installed (exit status 5): x"),
        (
            3,
            True,
            False,
            True,
            ObservedState.UNKNOWN,
            "action not implemented by the resource agent (exit status 3): x",
        ),
    ],
)
def test_monitor_result(
    code: int, active: bool, promotable: bool, ok: bool, found: ObservedState, reason: str
) -> None:
    result = interpret("monitor", CommandResult(code, "", "x"), promotable, active)
    assert (result.ok, result.state, result.reason) == (ok, found, reason)


@pytest.mark.parametrize(
    "action, done",
    [("start", {0, 190}), ("stop", {0, 7}), ("promote", {0, 8, 190, 191}), ("demote", {0, 7, 190})],
)
def test_exit_statuses_that_count_as_success(action: str, done: set[int]) -> None:
    codes = (*range(10), 190, 191, 255)
    assert {code for code in codes if interpret(action, CommandResult(code), True, True).ok} == done


@pytest.mark.parametrize("action", ["start", "promote", "stop"])
def test_hard_errors_report_the_service_as_absent(action: str) -> None:
    states = {code: interpret(action, CommandResult(code), True, True).state for code in range(10)}
    absent = {code for code, state in states.items() if state is ObservedState.ABSENT}
    assert absent == {2, 3, 4, 5, 6}


def test_error_lines_are_preferred_to_other_output() -> None:
    output = "INFO: starting\nocf-exit-reason:no x\nERROR: no x\nERROR: no y\nINFO: bye\n"
    result = interpret("start", CommandResult(5, "", output), False, True)
    assert result.reason == "not installed (exit status 5): no x / no y"


# ---- Environment


def environment(
    tmp_path: Path, agent: ResourceAgent, action: str, topology: ClusterTopology | None = None
) -> dict[str, str]:
    """Run an action and return the environment of the agent's last call."""
    variables: dict[str, str] = {}

    async def scenario(service: Service) -> None:
        if topology is not None:
            service.set_topology(lambda: topology)
        await service.run(action, 20 * SECOND)
        lines = (tmp_path / "env").read_text().splitlines()
        variables.update(line.split("=", 1) for line in lines if "=" in line)

    serve(tmp_path, agent, scenario, write_agent(tmp_path, f"env >{tmp_path}/env; echo $1; exit 0"))
    return variables


def test_environment_has_the_standard_ocf_variables(tmp_path: Path) -> None:
    variables = environment(
        tmp_path,
        ResourceAgent(
            name="ocf:test:thing", parameters={"configfile": "/etc/x y.conf", "port": "80"}
        ),
        "start",
    )
    assert {name: variables[name] for name in variables if name.startswith("OCF_")} == {
        "OCF_ROOT": str(tmp_path / "root"),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_EXIT_REASON_PREFIX": "ocf-exit-reason:",
        "OCF_RESOURCE_INSTANCE": "crm-app",
        "OCF_RESOURCE_TYPE": "thing",
        "OCF_RESOURCE_PROVIDER": "test",
        "OCF_RESKEY_configfile": "/etc/x y.conf",
        "OCF_RESKEY_port": "80",
        "OCF_RESKEY_crm_feature_set": "3.16.1",
        "OCF_RESKEY_CRM_meta_name": "start",
        "OCF_RESKEY_CRM_meta_interval": "0",
        "OCF_RESKEY_CRM_meta_timeout": "20000",
        "OCF_RESKEY_CRM_meta_on_node": NODE,
        "OCF_RESKEY_CRM_meta_on_node_uuid": "1",
    }
    assert (variables["HAMGR_EPOCH"], variables["HAMGR_GROUP"], variables["HAMGR_CLUSTER"]) == (
        "42",
        "crm",
        "test",
    ), "the same variables as for hooks"
    assert (
        variables["HA_SBIN_DIR"] == variables["PATH"].split(":")[0] == str(tmp_path / "ocf" / "bin")
    )
    assert "/usr/sbin" in variables["PATH"].split(":")


@pytest.mark.parametrize("action, interval", [("probe", "0"), ("monitor", "7000")])
def test_probe_is_a_monitor_with_interval_0(tmp_path: Path, action: str, interval: str) -> None:
    variables = environment(
        tmp_path, ResourceAgent(name="ocf:test:thing", interval=7 * SECOND, check_level=10), action
    )
    assert variables["OCF_RESKEY_CRM_meta_interval"] == interval
    assert (
        variables["OCF_RESKEY_CRM_meta_name"] == "monitor" and variables["OCF_CHECK_LEVEL"] == "10"
    )


def test_clone_max_is_the_number_of_nodes_in_the_group(tmp_path: Path) -> None:
    """SAPInstance requires 2, and mariadb waits for that many nodes before its first election."""
    topology = ClusterTopology(
        nodes=("n1", "n2", "n3", "n4"),
        online=("n1", "n2", "n3", "n4"),
        locate=lambda *_: ServiceLocations(max_instances=2),
    )
    variables = environment(tmp_path, PROMOTABLE, "start", topology)
    assert variables["OCF_RESKEY_CRM_meta_clone_max"] == "2"
    assert variables["OCF_RESKEY_CRM_meta_notify_inactive_resource"] == "crm-app crm-app"


def test_action_locates_only_its_own_service(tmp_path: Path) -> None:
    """Locating all services for each action would be quadratic in a large failover."""
    located: list[tuple[str, str]] = []

    def locate(*key: str) -> ServiceLocations:
        located.append((key[0], key[1]))
        return ServiceLocations()

    async def scenario(service: Service) -> None:
        service.configure({(GROUP, SERVICE): PROMOTABLE, (GROUP, "other"): PROMOTABLE})
        service.set_topology(lambda: ClusterTopology(nodes=("n1",), online=("n1",), locate=locate))
        assert (await service.run("start")).ok

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, "exit 0"))
    assert {*located} == {(GROUP, SERVICE)}


def test_notify_variables_list_all_instances(tmp_path: Path) -> None:
    topology = ClusterTopology(
        nodes=("n1", "n2", "n3"),
        online=("n1", "n2"),
        locate=lambda *_: ServiceLocations(promoted=("n2",)),
    )
    variables = environment(tmp_path, PROMOTABLE, "start", topology)
    meta = {name.removeprefix("OCF_RESKEY_CRM_meta_"): value for name, value in variables.items()}
    assert (meta["name"], meta["notify_type"], meta["notify_operation"]) == (
        "notify",
        "post",
        "start",
    )
    assert meta["clone_max"] == "3" and meta["promoted_max"] == meta["master_max"] == "1"
    assert meta["promotable"] == meta["notify"] == "true"
    assert meta["notify_start_uname"] == "n1" and meta["notify_stop_uname"] == " "
    assert meta["notify_promoted_uname"] == meta["notify_master_uname"] == "n2"
    assert meta["notify_inactive_resource"] == "crm-app crm-app"
    assert meta["notify_slave_uname"] == " " and meta["notify_key_operation"] == "running"
    assert meta["notify_all_uname"] == "n1 n2 n3" and meta["notify_available_uname"] == "n1 n2"
    assert meta["notify_start_resource"] == "crm-app"


def test_clone_group_gets_the_clone_variables(tmp_path: Path) -> None:
    topology = ClusterTopology(
        nodes=("n1", "n2", "n3"), online=("n1", "n2"), locate=lambda *_: ServiceLocations()
    )
    variables = environment(tmp_path, replace(THING, clone=True), "start", topology)
    meta = {name.removeprefix("OCF_RESKEY_CRM_meta_"): value for name, value in variables.items()}
    assert (meta["clone_max"], meta["clone_node_max"], meta["notify"]) == ("3", "1", "false")
    assert not {"promotable", "promoted_max"} & meta.keys()
    assert "OCF_RESKEY_CRM_meta_clone" not in environment(tmp_path, THING, "start", topology)


PACEMAKERS = """
clone clone_max clone_node_max globally_unique master_max master_node_max notify
notify_active_resource notify_active_uname notify_all_uname notify_available_uname
notify_demote_resource notify_demote_uname notify_inactive_resource notify_key_operation
notify_key_type notify_master_resource notify_master_uname notify_operation
notify_promote_resource notify_promote_uname notify_promoted_resource notify_promoted_uname
notify_slave_resource notify_slave_uname notify_start_resource notify_start_uname
notify_stop_resource notify_stop_uname notify_type notify_unpromoted_resource
notify_unpromoted_uname on_node on_node_uuid promoted_max promoted_node_max timeout"""
"""The variables of a notification in a transition graph of crm_simulate 2.1.5."""


def test_notification_has_all_variables_that_pacemaker_sets(tmp_path: Path) -> None:
    variables = environment(tmp_path, PROMOTABLE, "promote")
    assert {f"OCF_RESKEY_CRM_meta_{name}" for name in PACEMAKERS.split()} <= set(variables)


# ---- Ordering and timeouts

NOTES = """
echo "$1 $OCF_RESKEY_CRM_meta_notify_type $OCF_RESKEY_CRM_meta_notify_operation" >>{0}/order
case $1 in notify) exit 1;; esac
exit 0"""


def order(tmp_path: Path, agent: ResourceAgent, *actions: str) -> list[str]:
    """Run actions and return one line for each call of the agent."""

    async def scenario(service: Service) -> None:
        for action in actions:
            assert (await service.run(action)).ok

    serve(tmp_path, agent, scenario, write_agent(tmp_path, NOTES.format(tmp_path)))
    return [line.strip() for line in (tmp_path / "order").read_text().splitlines()]


def test_local_actions_have_pre_and_post_notifications(tmp_path: Path) -> None:
    """There is none before a start or after a stop. A failed notification is ignored."""
    assert order(tmp_path, PROMOTABLE, "start", "promote", "demote", "stop", "probe") == [
        "start",
        "notify post start",
        "notify pre promote",
        "promote",
        "notify post promote",
        "notify pre demote",
        "demote",
        "notify post demote",
        "notify pre stop",
        "stop",
        "monitor",
    ]


def test_no_notifications_without_notify(tmp_path: Path) -> None:
    quiet = ResourceAgent(name="ocf:test:thing", promotable=True)
    assert order(tmp_path, quiet, "start", "promote") == ["start", "promote"]


def test_hung_pre_notification_leaves_half_of_the_timeout(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("promote", 2 * SECOND)
        assert (result.ok, result.reason) == (True, "promoted")

    serve(
        tmp_path,
        PROMOTABLE,
        scenario,
        write_agent(
            tmp_path,
            """
        case $1$OCF_RESKEY_CRM_meta_notify_type in notifypre) exec sleep 1000;; esac
        [ $1 = promote ] && echo promoted; exit 0""",
        ),
    )


def test_timeout_message_names_the_configured_timeout(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.run("promote", SECOND)).reason == "no answer in 1 s"

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, "exec sleep 1000"))


def test_action_cancelled_during_its_pre_notification_does_not_run(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        run = service.start("promote")
        await written(tmp_path / "told")
        service.driver.cancel(run)
        result = await service.answer()
        assert (result.ok, result.reason) == (False, "cancelled") and not (
            tmp_path / "done"
        ).exists()
        assert (await service.run("probe")).ok

    serve(
        tmp_path,
        PROMOTABLE,
        scenario,
        write_agent(
            tmp_path,
            f"""
        case $1 in notify) echo yes >{tmp_path}/told; exec sleep 1000;;
                   promote) touch {tmp_path}/done;; esac; exit 0""",
        ),
    )


def test_action_cancelled_immediately_does_not_run(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        service.driver.cancel(service.start("start"))
        assert (await service.answer()).reason == "cancelled"
        assert not (tmp_path / "done").exists()

    serve(tmp_path, THING, scenario, write_agent(tmp_path, f"touch {tmp_path}/done"))


@pytest.mark.affected
@pytest.mark.parametrize("action", ["probe", "start", "monitor", "stop"])
def test_hung_agent_is_killed_at_its_timeout(tmp_path: Path, action: str) -> None:
    async def scenario(service: Service) -> None:
        service.start(action, 300 * MILLISECOND)
        pid = int(await written(tmp_path / "pid"))
        result = await service.answer()
        assert (result.ok, result.found, result.reason) == (
            False,
            ObservedState.UNKNOWN,
            "no answer in 0.3 s",
        )
        await dies(pid)

    serve(tmp_path, THING, scenario, write_agent(tmp_path, HANGS.format(tmp_path)))


def test_close_kills_the_running_call_and_starts_no_other(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        service.start("promote")
        pid = int(await written(tmp_path / "pid"))
        await service.driver.close()
        result = await service.answer()
        assert (result.ok, result.reason) == (False, "the agent is stopping")
        await dies(pid)
        assert service.answers.empty() and not (tmp_path / "done").exists()

    serve(
        tmp_path,
        PROMOTABLE,
        scenario,
        write_agent(
            tmp_path,
            f"""
        [ $1 = promote ] && touch {tmp_path}/done
        {HANGS.format(tmp_path)}""",
        ),
    )


def test_daemon_started_by_an_agent_keeps_running(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        pid = int(await written(tmp_path / "daemon"))
        await asyncio.sleep(0)
        assert running(pid) and (await service.run("monitor")).ok
        assert (await service.run("stop")).ok
        await dies(pid)

    serve(
        tmp_path,
        THING,
        scenario,
        write_agent(
            tmp_path,
            f"""
        case $1 in start) sleep 1000 & echo $! >{tmp_path}/daemon;;
                   stop) kill $(cat {tmp_path}/daemon);; esac; exit 0""",
        ),
    )


# ---- Errors


def test_missing_agent_is_probed_as_stopped_and_scored_minus_infinity(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("probe")
        path = tmp_path / "root" / "resource.d" / "test" / "thing"
        assert (result.ok, result.found) == (True, ObservedState.STOPPED)
        assert result.reason == (
            f"not installed (exit status 5): cannot run {path}: No such file or directory"
        )
        assert await service.found() == (True, ObservedState.STOPPED)
        assert [(event.score, event.reason) for event in service.scores] == [
            (-1000000, result.reason)
        ], "once"
        assert not (await service.run("start")).ok
        write_agent(tmp_path, "exit 7")
        assert await service.found() == (True, ObservedState.STOPPED)
        assert [event.score for event in service.scores] == [-1000000, 0]

    serve(tmp_path, THING, scenario, tmp_path / "root")


def test_action_for_an_unknown_service_fails(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        service.configure({})
        result = await service.run("start")
        assert (result.ok, result.reason) == (False, "no resource agent is configured")

    serve(tmp_path, THING, scenario, write_agent(tmp_path, ""))


def test_driver_exception_fails_the_action(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert not result.ok and result.reason.startswith("internal driver error: AttributeError(")

    wrong: dict[str, str] = {"port": 80}  # type: ignore[dict-item]
    serve(
        tmp_path,
        ResourceAgent(name="ocf:test:thing", parameters=wrong),
        scenario,
        write_agent(tmp_path, "exit 0"),
    )


def test_long_output_is_truncated_to_its_end(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert not result.ok and result.reason.startswith("failed (exit status 1): ")
        assert result.reason.endswith("noise / last line") and len(result.reason) < 400

    serve(
        tmp_path,
        THING,
        scenario,
        write_agent(tmp_path, "yes noise | head -300000; echo last line; exit 1"),
    )


def test_successful_start_overrides_a_failed_probe(tmp_path: Path) -> None:
    """An earlier service, such as a file system, may provide what the probe did not find."""

    async def scenario(service: Service) -> None:
        service.attributes.set("n1", "master-crm-app", "7", Lifetime.REBOOT)
        assert (await service.run("probe")).found is ObservedState.STOPPED
        assert service.scores[-1].score == -1000000
        (tmp_path / "disk").touch()
        assert (await service.run("start")).ok
        assert service.scores[-1].score == 7

    serve(
        tmp_path,
        PROMOTABLE,
        scenario,
        write_agent(tmp_path, f"[ -e {tmp_path}/disk ] || exit 5; exit 0"),
    )


@pytest.mark.parametrize(
    "keys, notify, level",
    [
        ("promotable = true", True, 0),
        ("promotable = true\nnotify = false", False, 0),
        ("promotable = true\nnotify = true\ncheck_level = 20", True, 20),
        ("", False, 0),
    ],
)
def test_notify_and_check_level_come_from_the_configuration(
    keys: str, notify: bool, level: int
) -> None:
    read = reading((HOOK, f'driver = "ocf"\nagent = "ocf:heartbeat:pgsql"\n{keys}'))
    assert read.config is not None, read.errors
    [agent] = map(resource_agent, service_configs(read.config))
    assert (agent.notify, agent.check_level) == (notify, level)
