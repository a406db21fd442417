"""The disk faults of the test nodes have the effects that other tests rely on."""

import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.integration.install.disks import Disk, LoopMount
from tests.integration.install.nodes import fresh_nodes
from tests.lab.spec import LabError

pytestmark = [pytest.mark.affected, pytest.mark.timeout(900)]

WRITE = "dd if=/dev/zero of=/data/written bs=64k count=1 conv=fsync,notrunc oflag=append"


@pytest.fixture(scope="module")
def site():
    with fresh_nodes(1, volumes={"/data": 32}) as site:
        yield site


@pytest.fixture
def node(site):
    yield site["n1"]
    site.heal()
    site["n1"].run(WRITE)


@pytest.mark.parametrize("directory", ["/etc", "/data"])
def test_power_cut_discards_only_unflushed_data(node, directory):
    node.run(f"cd {directory}; echo kept >flushed; sync flushed .; echo lost >unflushed")
    node.power_off()
    assert node.read(f"{directory}/flushed") == "kept\n"
    assert node.read(f"{directory}/unflushed") == ""


def test_reboot_keeps_unflushed_data(node):
    node.run("echo kept >/data/rebooted")
    node.reboot()
    assert node.read("/data/rebooted") == "kept\n"


@pytest.mark.parametrize("ends_with_power_cut", [False, True])
def test_hung_disk_blocks_a_flush(node, ends_with_power_cut):
    node.disks["/data"].hang()
    with ThreadPoolExecutor() as pool:
        try:
            write = pool.submit(node.attempt, WRITE)
            node.run("echo other >/etc/other; sync /etc/other")
            assert not wait([write], timeout=2).done
        finally:
            node.power_off() if ends_with_power_cut else node.disks["/data"].repair()
    assert ends_with_power_cut or write.result().returncode == 0


def test_slow_disk_delays_a_flush(node):
    began = time.monotonic()
    node.disks["/data"].slow_down(2)
    node.run(WRITE)
    assert time.monotonic() - began >= 2


@pytest.mark.parametrize(
    ("fault", "error"), [(Disk.fill, "No space left"), (Disk.fail, "Input/output error")]
)
def test_write_fails(node, fault, error):
    node.run(WRITE)
    fault(node.disks["/data"])
    assert error in node.attempt(WRITE).stderr


def test_restore_returns_only_one_disk_to_its_snapshot(node):
    node.write("/data/version", "old")
    node.disks["/data"].take_snapshot()
    node.write("/data/version", "new")
    node.write("/etc/version", "new")
    node.restore_snapshot("/data")
    assert (node.read("/data/version"), node.read("/etc/version")) == ("old", "new")


@pytest.mark.parametrize(
    "fault", [Disk.cut_power, Disk.hang, Disk.fill, Disk.fail, Disk.take_snapshot]
)
def test_fault_refuses_a_directory_on_another_loop_device(node, fault):
    # If the check were broken, the fault would still hit only a disk of this test.
    unmounted = Disk(node.disks["/data"].path / fault.__name__)
    for name in ("files", "backing"):
        (unmounted.directory / name).mkdir(parents=True)
    with pytest.raises(LabError):
        fault(unmounted)
    node.run(WRITE)


def test_directory_without_a_loop_device_is_refused(site):
    with pytest.raises(LabError), LoopMount(site.directory / "image", site.directory).opened():
        pass
