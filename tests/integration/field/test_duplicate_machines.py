"""A second machine with a node's name cannot take or release that node's groups."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from hamgr.agent.agent import EXIT_DUPLICATE
from tests.integration.field.support import (
    WAIT_S,
    active_nodes,
    cluster_status,
    field_lab,
    wait_until,
)
from tests.lab import network
from tests.lab.lab import Lab
from tests.lab.spec import address

pytestmark = pytest.mark.nightly


SPARE = "n4"
STOP_S = 5
GROUPS = f"""
[group.app]
nodes = ["n1", "n2"]
vips = ["10.77.1.100/24"]
[[group.app.service]]
name = "writer"
start = ["/usr/bin/touch", "{{here}}/writing"]
stop = ["/bin/sh", "-c", "[ ! -e {{here}}/writing ] || sleep {STOP_S}; rm -f {{here}}/writing"]
stop_timeout = "{2 * STOP_S}s"
"""
"""`stop_within` is omitted, so the default must cover the slow stop."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("dup", nodes=4, non_members=1, witnesses=1, custom_groups=GROUPS) as lab:
        yield lab


@contextmanager
def duplicate_of(lab: Lab, node: str, *, copy_disk: bool) -> Iterator[subprocess.Popen[bytes]]:
    """Run an agent as `node` on the spare machine."""
    spare = lab.nodes[SPARE]
    shutil.rmtree(spare.state_dir)
    spare.state_dir.mkdir(mode=0o700)
    for file in lab.nodes[node].state_dir.glob("*.json") if copy_disk else ():
        shutil.copy(file, spare.state_dir)
    command = spare.agent_command()
    command[command.index("--node") + 1] = node
    with subprocess.Popen(spare.joined(command)) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def address_on_spare(lab: Lab, node: str) -> Iterator[None]:
    """Give the spare machine a node's address on ring 2."""
    arguments = [f"{address(node, 2)}/24", "dev", network.interface(2)]
    lab.output(SPARE, ["ip", "address", "add", *arguments])
    try:
        yield
    finally:
        lab.output(SPARE, ["ip", "address", "del", *arguments])


def identities(lab: Lab) -> dict[str, tuple[int, str]]:
    members = lab.nodes["n1"].status()["snapshot"]["members"]
    return {name: (record["incarnation"], record["boot"]) for name, record in members.items()}


def duplicates(lab: Lab) -> list[str]:
    problems = cluster_status(lab, "n1")["problems"]
    return [problem["text"] for problem in problems if problem["code"] == "node_duplicate"]


def writers(lab: Lab) -> list[str]:
    return [name for name, node in lab.nodes.items() if (node.local_dir / "writing").exists()]


@pytest.mark.parametrize(
    ("node", "copy_disk"), [("n1", True), ("n2", False), ("n3", True)], ids=str
)
def test_duplicate_is_refused_and_reported(lab: Lab, node: str, copy_disk: bool):
    """The nodes are the holder, the successor and the witness. One of them is the leader."""
    before, holders = identities(lab), wait_until(lambda: active_nodes(lab, "app"), "app is active")
    with duplicate_of(lab, node, copy_disk=copy_disk) as process:
        assert process.wait(WAIT_S) == EXIT_DUPLICATE
    (report,) = wait_until(lambda: duplicates(lab), "status reports the duplicate")
    assert node in report and address(SPARE, 1) in report
    assert identities(lab) == before and writers(lab) == holders
    lab.hamgr("n1", "clear", "--yes")
    wait_until(lambda: not duplicates(lab), "the report is cleared")


def test_clone_with_the_address_of_the_holder_is_refused(lab: Lab):
    before, (holder,) = identities(lab), active_nodes(lab, "app")
    with address_on_spare(lab, holder), duplicate_of(lab, holder, copy_disk=True) as process:
        assert process.wait(WAIT_S) == EXIT_DUPLICATE
    assert identities(lab) == before and writers(lab) == [holder]


def test_replacement_of_a_partitioned_holder_does_not_shorten_the_wait(lab: Lab):
    (holder,) = active_nodes(lab, "app")
    other = "n2" if holder == "n1" else "n1"
    boot = identities(lab)[holder][1]

    def is_replaced() -> bool:
        return bool(lab.nodes[other].status()["snapshot"]["members"][holder]["boot"] != boot)

    lab.isolate(holder)
    with address_on_spare(lab, holder), duplicate_of(lab, holder, copy_disk=False):
        deadline = time.monotonic() + WAIT_S
        while (current := writers(lab)) != [other]:
            assert len(current) < 2 and time.monotonic() < deadline
            time.sleep(0.05)
        wait_until(is_replaced, "the replacement has joined")
