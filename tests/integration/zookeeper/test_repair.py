"""Rule 28.11 with a real server, whose unit is imitated."""

import os
import random
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr import systemctl
from hamgr.adapters.recovery_state import remove_plan_copy, save_plan_copy
from hamgr.adapters.store import DirectoryStore
from hamgr.admin.provision import config_text, files, host, zookeeper
from hamgr.admin.provision.node import create_cluster
from hamgr.admin.recovery import conversion, preparation, repair
from hamgr.client import zookeeper as records
from hamgr.model.errors import HamgrError
from hamgr.model.records import GroupPlan, Root, StopOrder
from hamgr.programs import ProgramResult
from tests.integration.security.zookeeper_servers import start_server

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
ORDER = StopOrder(until="app upgrade")


class Machine:
    """The files of a single node below a directory."""

    def __init__(self, root: Path) -> None:
        entry = config_text.NodeEntry("n1", (f"127.87.{random.randrange(256)}.1",))
        text = config_text.compose("acme", [entry], ["10.0.0.100/24"])
        text = config_text.complete(text, "", None, None)
        config = config_text.validated(text, None)
        node = files.Changes(root)
        create_cluster(node, "n1", text, config, in_place=False)
        list(node.write())
        with node.locate(files.ZOO_CFG).open("a") as settings:
            settings.write("reconfigEnabled=true\nstandaloneEnabled=false\n")
        names = ("ca_file", "cert_file", "key_file", "password_file")
        moved = {name: f"{root}{getattr(config.zookeeper, name)}" for name in names}
        cluster = replace(config.cluster, key_file=f"{root}{config.cluster.key_file}")
        self.config = replace(config, cluster=cluster, zookeeper=replace(config.zookeeper, **moved))
        self.root = root
        self.state = node.locate(files.APPLIED).parent
        self.data = node.locate(f"{zookeeper.DATA_DIRECTORY}/version-2")
        self.agent_jobs: list[str] = []
        self._restarts = 0
        self._server = start_server(root)

    def systemctl(self, verb: str, *arguments: str, **_: object) -> ProgramResult:
        output = ""
        if arguments[-1] != zookeeper.UNIT:
            self.agent_jobs.append(verb)
        elif verb == "stop":
            self._server.kill()
            self._server.wait()
        else:
            if self._server.poll() is not None:
                self._server = start_server(self.root)
                self._restarts += 1
            output = f"NRestarts={self._restarts}"
        return Mock(ok=True, stdout=output)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    found = Machine(tmp_path)
    monkeypatch.setattr(systemctl, "attempt", found.systemctl)
    monkeypatch.setattr(zookeeper, "is_managed", lambda _: True)
    monkeypatch.setattr(host, "is_active", lambda _: True)
    monkeypatch.setattr(host, "check_addresses", lambda *_: None)
    monkeypatch.setattr(repair, "in_use", lambda _: found.config)
    yield found
    host.stop(zookeeper.UNIT)


def test_only_damaged_data_is_replaced_and_stop_orders_remain(machine: Machine) -> None:
    config = machine.config
    [group] = config.group
    plan = conversion.first_plan(config, "n1", None, 0)
    plan = replace(plan, groups={group: GroupPlan(max_epoch=1 << 30, stop=ORDER)})
    conversion.when_serving(lambda: records.replace_all(config, Root(cluster_id="old"), plan))
    DirectoryStore(machine.state).save_revision("old", plan.revision)
    save_plan_copy(machine.state, plan)
    repair.repair(machine.root, print)
    assert not machine.agent_jobs

    host.stop(zookeeper.UNIT)
    settings = Path(f"{machine.root}{files.ZOO_CFG}")
    intact = settings.read_text()
    settings.write_text(f"{intact}tickTime=wrong\n")
    stored = {*machine.data.iterdir()}
    with pytest.raises(HamgrError):
        repair.repair(machine.root, print)
    assert {*machine.data.iterdir()} == stored

    host.stop(zookeeper.UNIT)
    settings.write_text(intact)
    for file in stored:
        file.write_bytes(os.urandom(4096))
    remove_plan_copy(machine.state)
    repair.repair(machine.root, print)
    assert not machine.agent_jobs

    save_plan_copy(machine.state, plan)
    repair.repair(machine.root, print)
    assert machine.agent_jobs == ["stop", "start"]
    assert preparation.has_current_records(config, machine.state)
    _, repaired = records.read_remains(config)
    assert repaired and repaired.groups[group].stop == ORDER
    assert repaired.groups[group].max_epoch > 1 << 30
