"""A primary that is restored from a snapshot does not destroy the intact copies (rule R10)."""

from collections.abc import Iterator

import pytest

from tests.integration.install.cluster import VIP, problem_codes
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.replication import wait_replicated
from tests.integration.postgresql.writer import Commit
from tests.soak.database import GROUP, STATE_VOLUME, running
from tests.soak.postgresql import Postgresql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.fixture
def database() -> Iterator[Postgresql]:
    with running(Postgresql) as database:
        wait_replicated(database, [])
        yield database


def write(database: Postgresql, count: int) -> list[Commit]:
    """Commit at least `count` rows through the VIP, ten per second."""
    writer = database.write()
    wait_for(lambda: len(writer.commits()) >= count, "commits")
    writer.stop()
    return writer.commits()


def wait_loss_reported(database: Postgresql, node: Node) -> None:
    wait_for(lambda: "snapshot" in database.member(node).get("problem", ""), f"{node}'s report")


def test_replica_takes_over_after_a_cold_start_with_a_restored_primary(database):
    restored = database.holder()
    early, late = database.others(restored)
    restored.disks[database.data_volume].take_snapshot()
    database.bulk_load(restored)
    commits = write(database, 30)
    database.site.power_off()
    restored.restore_snapshot(database.data_volume)
    database.site.each(Node.power_on, [restored, early])

    # The last commits may exist only on the third node.
    wait_loss_reported(database, restored)
    early.wait_booted()
    wait_for(lambda: "no_safe_candidate" in problem_codes(early), "the refusal")
    assert not any(node.has_address(VIP) for node in (restored, early))

    late.power_on()
    commits += write(database, 1)
    assert database.missing(database.holder(), commits) == []
    wait_replicated(database, commits)
    assert not any(
        "from a snapshot; this node" in node.journal("-t", "hamgr") for node in (early, late)
    )


@pytest.mark.parametrize("choice", ["holder", "replica"])
def test_operator_chooses_any_member_after_all_data_volumes_were_restored(database, choice):
    holder = database.holder()
    commits = write(database, 5)
    wait_replicated(database, commits)
    for node in (*database.others(holder), holder):
        node.disks[database.data_volume].take_snapshot()
    wait_replicated(database, write(database, 30))
    database.site.power_off()
    for node in database.nodes:
        node.restore_snapshot(database.data_volume)
    database.site.heal()
    for node in database.nodes:
        wait_loss_reported(database, node)
    wait_for(lambda: "All nodes answer" in holder.attempt("hamgr status -v").stdout, "the advice")
    assert not any(node.has_address(VIP) for node in database.nodes)

    # There is a holder only if the leader chose one before the members had noticed the loss.
    for node in database.nodes:
        if "is promoting" in node.run("journalctl -b -t hamgr"):
            holder = node
    with pytest.raises(TimeoutError):
        wait_for(lambda: database.member(holder)["state"] == "stopped", "a restart", within_s=15)
    chosen = holder if choice == "holder" else database.others(holder)[0]
    chosen.run(f"hamgr database accept-loss {GROUP} {chosen.name} --yes")
    commits += write(database, 1)
    wait_replicated(database, commits)


def restore_machine(database: Postgresql, restored: Node) -> list[Commit]:
    """Leave the primary restored and off, and the others in standby. Return the commits it lost."""
    volumes, replicas = (database.data_volume, STATE_VOLUME), database.others(restored)
    for volume in reversed(volumes):
        restored.disks[volume].take_snapshot()
    commits = write(database, 30)
    wait_replicated(database, commits)
    for node in replicas:
        replicas[0].run(f"hamgr standby {node.name} --yes")
    wait_for(lambda: all(database.member(n)["state"] == "stopped" for n in replicas), "standby")
    for volume in volumes:
        restored.restore_snapshot(volume)
    return commits


def test_nodes_without_a_running_server_remember_the_position_of_a_restored_machine(database):
    restored = database.holder()
    replicas = database.others(restored)
    commits = restore_machine(database, restored)
    database.site.power_off(replicas)
    database.site.each(Node.power_on)
    wait_loss_reported(database, restored)
    restored.wait_booted()
    wait_for(lambda: "no_safe_candidate" in problem_codes(restored), "the refusal")
    assert not restored.has_address(VIP)

    for node in replicas:
        restored.run(f"hamgr resume {node.name}")
    commits += write(database, 1)
    wait_replicated(database, commits)


def test_operator_returns_to_the_intact_copy_after_a_restored_machine_was_promoted(database):
    restored = database.holder()
    replicas = database.others(restored)
    chosen = replicas[0]
    commits = restore_machine(database, restored)
    # The promotion is possible only if no reachable node remembers a later position.
    database.site.power_off(replicas)
    for node in replicas:
        (positions,) = node.file(STATE_VOLUME).glob("postgresql/*.position")
        positions.unlink()
    database.site.each(Node.power_on)
    write(database, 1)
    assert database.missing(restored, commits)

    for node in replicas:
        chosen.run(f"hamgr resume {node.name}")
        wait_loss_reported(database, node)
        assert database.missing(node, commits) == []
    wait_for(lambda: "snapshot" in restored.attempt("hamgr status -v").stdout, "the status")
    assert problem_codes(restored)

    restored.run("systemctl stop hamgr")
    chosen.run(f"hamgr database accept-loss {GROUP} {chosen.name} --yes")
    commits += write(database, 1)
    restored.run("systemctl start hamgr")
    wait_replicated(database, commits)
    assert list(restored.file(database.data_volume).glob("*/main.kept-*/PG_VERSION"))
