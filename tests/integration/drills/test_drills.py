"""Each drill runs on the installed CRM cluster, and leaves it healthy."""

import json
import subprocess

import pytest

from tests.integration.install.cluster import status
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
HISTORY = "hamgr history --plan --last 1000"


def passed(crm, node, arguments):
    with crm.single_holder():
        exit_status, (result,) = crm.drill(node, arguments)
    assert (exit_status, result["state"]) == (0, "passed"), f"{crm.journals()}\n{result}"
    return result


def test_kill_agent(crm):
    old = crm.holder()
    result = passed(crm, crm.observer(), "kill-agent crm --port 5432")
    assert result["fault"]["node"] == old.name != result["observer"]
    assert result["outage_s"] > 0.2 and crm.holder() != old


def test_isolate(crm):
    old = crm.holder()
    result = passed(crm, crm.observer(), "isolate crm")
    assert result["outage_s"] > 1 and crm.holder() != old
    assert "hamgr_drill" not in old.run("nft list tables")


def test_zookeeper(crm):
    old = crm.holder()
    result = passed(crm, crm.observer(), "zookeeper crm")
    assert result["fault"]["kind"] == "zookeeper" and crm.holder() == old


def test_kill_database(crm):
    result = passed(crm, crm.observer(), "kill-service crm --port 5432")
    assert result["fault"]["service"] == "db" and result["outage_s"] > 0.2


def test_switchover_under_load_exceeds_an_impossible_limit_and_is_recorded(crm):
    old, observer = crm.holder(), crm.observer()
    arguments = "switchover crm --port 5432 --load 20 --max-outage 1ms"
    exit_status, (result,) = crm.drill(observer, arguments)
    assert (exit_status, result["state"]) == (2, "failed") and result["recovery_s"]
    assert crm.holder() != old
    # A connection attempt during a short outage can succeed when TCP repeats it.
    load = result["load"]
    assert load["errors"] < load["requests"]
    assert load["errors"] or load["max_ms"] > 500 * result["outage_s"]

    def recorded():
        entries = map(json.loads, old.run(f"{HISTORY} --json").splitlines())
        return [entry["drill"] for entry in entries if "drill" in entry][-1]

    del result["schema"]
    wait_for(lambda: recorded() == result, "the result in the history")
    old.run("systemctl start hamgr-web")
    wait_for(lambda: result["id"] in old.attempt("hamgr report --json").stdout, "the report")
    old.run("systemctl stop hamgr-web")


def test_fence(crm):
    old = crm.holder()
    boot = old.run(BOOT_ID)
    passed(crm, crm.observer(), "fence crm --port 5432")
    assert old.run(BOOT_ID) != boot and crm.holder() != old


def test_kill_application_server(crm):
    drill = "kill-service tryton --service server --port 80 --path /rpc/"
    result = passed(crm, crm.observer("web"), drill)
    assert result["probe"] == "http://10.0.0.101:80/rpc/"
    restarts = crm.site[result["fault"]["node"]].journal("-u", "tryton")
    assert "status=9/KILL" in restarts


def test_fault_ends_although_the_command_and_the_agent_are_killed(crm):
    target, observer = crm.holder(), crm.observer()
    script = "echo $$ >/run/drill.pid; exec hamgr drill isolate crm --yes --duration 15"
    with subprocess.Popen(observer.command("sh", "-c", script), stdout=subprocess.DEVNULL):
        wait_for(lambda: "hamgr_drill" in target.run("nft list tables"), "the fault")
        observer.run("kill -KILL $(cat /run/drill.pid)")
        target.run("systemctl kill --kill-whom=main --signal=KILL hamgr")
        assert target.attempt(f"ping -c 1 -W 1 {observer.address}").returncode
    crm.healthy()
    assert "unfinished" in observer.run(HISTORY)
    # The reservation of the killed command must have ended before the next test.
    wait_for(lambda: crm.drill(observer, "switchover web")[0] == 0, "another drill")


def test_random_drills(crm):
    with crm.single_holder():
        exit_status, results = crm.drill(crm.observer("web"), "random web --count 2 --seed 1")
    assert exit_status == 0 and [result["state"] for result in results] == ["passed"] * 2


def test_refusals_change_nothing(crm):
    holder, observer = crm.holder(), crm.observer()

    def state():
        incarnations = [node["incarnation"] for node in status(observer)["nodes"]]
        return incarnations, crm.holder(), observer.run(HISTORY).count("drill ")

    before = state()
    for node, command in (
        (holder, "hamgr drill kill-agent crm --yes"),
        (observer, "hamgr drill kill-agent crm"),
        (observer, "hamgr drill kill-agent crm --yes --port 9"),
        (observer, "runuser -u nobody -g hamgr -- hamgr drill kill-agent crm --yes"),
    ):
        result = node.attempt(f"{command} </dev/null")
        assert result.returncode == 1 and "refused" in result.stderr, result.stderr
    assert state() == before
