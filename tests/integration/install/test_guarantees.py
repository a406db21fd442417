"""The guarantees of the README hold for the installed package under the shipped units.

`Cluster.failover` asserts that the VIP and the application never are on two nodes at once.
"""

import pytest

from tests.integration.install import application
from tests.integration.install.cluster import VIP, problem_codes, status
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

FREEZE_AGENT = "systemctl kill --kill-whom=main --signal=STOP hamgr.service"


def hook_calls(node):
    return [line.split() for line in node.read("/var/log/hooks").splitlines()]


def test_agent_and_deadman_have_their_privileges(cluster):
    holder = cluster.holder()
    assert {"deadman", "lifetime"} <= {*status(holder)["groups"][0]["guarded_by"]}
    policies = holder.run("ps -o cls= -p $(pgrep -f 'bin/hamgr [a]gent|[d]eadman.py')").split()
    assert sorted(policies) == ["FF", "RR"]


@pytest.mark.affected
def test_zookeeper_starts_although_a_power_cut_emptied_its_first_snapshot(cluster):
    cluster.wait_online()
    data = "/var/lib/hamgr-zookeeper/version-2"
    with cluster.uninterrupted_load():
        cluster.site.each(lambda node: node.run("systemctl stop hamgr-zookeeper"))
        cluster.site.each(lambda node: node.run(f"truncate --no-create -s 0 {data}/snapshot.0"))
        cluster.site.each(lambda node: node.run("systemctl start hamgr-zookeeper"))
        cluster.wait_healthy()
    with cluster.failover() as old:  # A switchover needs the records.
        old.run("hamgr switchover crm --yes")


def test_switchover_runs_demote_and_promote_hooks(cluster):
    with cluster.failover() as old:
        old.run("hamgr switchover crm --yes")
    demote, promote = hook_calls(old)[-1], hook_calls(cluster.holder())[-1]
    assert (demote[0], demote[2], promote[0], promote[2]) == ("demote", "1", "promote", "1")
    assert int(promote[1]) > int(demote[1])


@pytest.mark.affected("Services")
def test_power_cut(cluster):
    with cluster.failover() as old:
        old.power_off()
    new = cluster.holder()
    assert hook_calls(new)[-1][::2] == ["promote", "0"]
    with cluster.uninterrupted_load():
        cluster.site.heal()
        cluster.wait_healthy()


@pytest.mark.affected("One holder at a time")
def test_partition(cluster):
    with cluster.failover() as old:
        cluster.site.partition(old.name)
    assert hook_calls(old)[-1][0] == "demote"


def test_failover_while_zookeeper_is_down(cluster):
    cluster.wait_online()
    cluster.site.each(lambda node: node.run("systemctl stop hamgr-zookeeper"))
    try:
        with cluster.failover() as old:
            old.power_off()
    finally:
        cluster.site.heal()
        cluster.site.each(lambda node: node.run("systemctl start hamgr-zookeeper"))


def test_agent_killed(cluster):
    with cluster.failover() as old:
        old.run("systemctl kill --signal=KILL hamgr.service")
    wait_for(lambda: hook_calls(old)[-1][0] == "demote", "the cleanup")


def test_agent_frozen(cluster):
    with cluster.failover() as old:
        before = old.journal("-t", "hamgr-deadman")
        old.run(FREEZE_AGENT)
        wait_for(lambda: not old.has_address(VIP), "the removal of the VIP")
    assert "crm" in old.journal("-t", "hamgr-deadman").removeprefix(before)


@pytest.mark.parametrize("fault", ["partition", "frozen agent"])
def test_unit_that_ignores_sigterm_is_killed_before_the_successor_starts(cluster, fault):
    with cluster.failover() as old:
        old.run(f"touch {application.IGNORE_SIGTERM}")
        if fault == "partition":
            cluster.site.partition(old.name)
        else:
            old.run(FREEZE_AGENT)
    old.run(f"rm {application.IGNORE_SIGTERM}")
    assert old.run("systemctl show -P MainPID app.service").strip() == "0"


def test_reboot_of_the_holder_hands_over(cluster):
    with cluster.failover() as old:
        calls = len(hook_calls(old))
        old.reboot()
    assert hook_calls(old)[calls][::2] == ["demote", "1"]


def test_reboot_of_another_node_disturbs_nothing(cluster):
    with cluster.uninterrupted_load():
        holder = cluster.holder()
        node = cluster.others(holder)[0]
        node.reboot()
        cluster.wait_healthy()
    assert node.journal("-t", "hamgr", "--priority=err", "--boot") == ""


@pytest.mark.parametrize(
    ("unit", "setting", "code"),
    [
        ("hamgr-deadman@.service", "ExecStart=\nExecStart=/bin/false", "deadman_missing"),
        ("hamgr.service", "ProtectControlGroups=yes", "kill_unavailable"),
    ],
    ids=["deadman", "kill"],
)
def test_protection_that_cannot_work_degrades_every_node(cluster, unit, setting, code):
    holder = cluster.holder()
    node, drop_in = cluster.others(holder)[0], f"/etc/systemd/system/{unit}.d/broken.conf"
    node.write(drop_in, f"[Service]\n{setting}\n")
    try:
        node.run("systemctl daemon-reload; systemctl restart hamgr")
        wait_for(lambda: problem_codes(node) == {code}, code)
        wait_for(lambda: problem_codes(holder) == {code}, "the peer's report")
        assert status(holder)["health"] == "degraded"
    finally:
        node.run(f"rm {drop_in}; systemctl daemon-reload; systemctl restart hamgr")


def test_missing_watchdog_device_degrades_every_node(cluster):
    first = cluster.site["n1"]
    text = first.read("/etc/hamgr/hamgr.toml")
    changed = text.replace('stop_within = "6s"', 'stop_within = "30s"')
    first.write("/etc/hamgr/hamgr.toml", f'{changed}\n[watchdog]\ndevice = "/dev/watchdog"\n')
    try:
        first.run("hamgr config apply --yes --overwrite --no-rollback")
        for node in cluster.site.nodes:
            wait_for(lambda: "watchdog_missing" in problem_codes(node), "the report")  # noqa: B023
    finally:
        first.write("/etc/hamgr/hamgr.toml", text)
        first.run("hamgr config apply --yes --overwrite")
