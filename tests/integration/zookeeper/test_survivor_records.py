"""Rule 28 with a real ZooKeeper and real datagrams, but without systemd."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import count
from pathlib import Path

import pytest

from hamgr.adapters.datagram.heartbeats import UdpTransport
from hamgr.adapters.recovery_state import Recovery, RecoveryStage, StartForbiddenError, check_start
from hamgr.adapters.store import DirectoryStore
from hamgr.admin.provision import files, host
from hamgr.admin.provision.config_text import validated
from hamgr.admin.provision.files import PRIVATE, Changes
from hamgr.admin.recovery import conversion, preparation
from hamgr.agent.startup.former_nodes import Retirement, send_notices
from hamgr.client import zookeeper
from hamgr.config.keys import new_key, read_keys
from hamgr.config.schema import Config
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.errors import HamgrError
from hamgr.model.records import GroupPlan, Plan, Root, StopOrder, Voters
from tests.support.zookeeper import Server, ensemble

pytestmark = pytest.mark.ci

LOST = ("n2", "n3")
STATE = "var/lib/hamgr"
ORDER = StopOrder(until="app upgrade")
ADDRESSES = {f"n{n}": (f"127.86.{os.getpid() % 250}.{n}",) for n in (1, 2, 3)}


class Interrupted(BaseException):
    pass


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble() as servers:
        yield servers[0]


@pytest.fixture(autouse=True)
def without_systemd(monkeypatch) -> None:
    for name in ("check", "stop", "load_filter"):
        monkeypatch.setattr(host, name, lambda *_: None)
    monkeypatch.setattr(host, "local_node", lambda *_: "n1")
    # No interface lists this loopback address, so the node would seem to have lost it.
    monkeypatch.setattr(preparation, "local_node_addresses", lambda c: c.node["n1"].addresses)


def former_cluster(root: Path, server: Server) -> Config:
    (root / STATE).mkdir(parents=True)
    key = root / "key"
    new_key(key)
    text = f'[cluster]\nname = "acme"\nzookeeper = ["{server.host}"]\nkey_file = "{key}"\n'
    text += "".join(f'[node.{n}]\naddresses = ["{each[0]}"]\n' for n, each in ADDRESSES.items())
    text += '[group.web]\nnodes = ["n1", "n2", "n3"]\nvips = ["10.0.0.100/24"]\n'
    machine = Changes(root)
    machine.create(files.CONFIG, text, PRIVATE)
    machine.create(str(key), key.read_text(), PRIVATE)
    list(machine.write())
    config = validated(text, None)
    plan = Plan(
        revision=9,
        by="n2",
        voters=Voters(number=1, names=(*ADDRESSES,)),
        times=config.timing,
        groups={"web": GroupPlan(max_epoch=1 << 30, stop=ORDER)},
    )
    zookeeper.replace_all(config, Root(cluster_id="old", follows=("older",)), plan)
    DirectoryStore(root / STATE).save_revision("old", plan.revision)
    return config


def recover(root: Path) -> Recovery:
    recovery = preparation.prepare(root, LOST)
    if recovery.stage is RecoveryStage.CONVERTING:
        return conversion.convert(recovery, root, lambda _: None)
    return recovery


def test_command_can_be_repeated_after_each_write(server, tmp_path, monkeypatch):
    remaining = -1

    def flush(descriptor: int) -> None:
        nonlocal remaining
        remaining -= 1
        if remaining == 0:
            raise Interrupted

    monkeypatch.setattr(os, "fsync", flush)
    for flushes in count(1):
        root = tmp_path / str(flushes)
        config = former_cluster(root, server)
        remaining = flushes
        try:
            recover(root)
            break
        except Interrupted:
            store = DirectoryStore(root / STATE)
        if store.configuration().revision and store.revision()[0] == "old":
            with pytest.raises(StartForbiddenError):
                check_start(root / STATE)
        recovery = recover(root)
        check_start(root / STATE)
        stored, plan = zookeeper.read_remains(config)
        assert stored and plan and not stored.follows
        assert DirectoryStore(root / STATE).revision() == (stored.cluster_id, plan.revision)
        assert {*recovery.replaced_ids} == {"old", "older"}
        assert plan.voters.names == ("n1",)
        assert plan.groups["web"].stop == ORDER and plan.groups["web"].max_epoch > 1 << 30
    assert flushes > 10


def test_every_other_node_must_be_confirmed(server, tmp_path):
    former_cluster(tmp_path, server)
    with pytest.raises(HamgrError):
        preparation.prepare(tmp_path, ["n2"])


@pytest.mark.parametrize("cluster_id", ["old", "older", "new"])
def test_notice_stops_a_former_node_for_good_but_not_a_new_one(cluster_id, server, tmp_path):
    config = former_cluster(tmp_path, server)
    recovery = recover(tmp_path)
    is_former = cluster_id != "new"
    state = tmp_path / "n2"
    store = DirectoryStore(state)
    store.save_maintenance("web", 1, on=True)
    stops: list[str] = []

    async def run() -> None:
        received = asyncio.Event()

        def own_ids() -> list[str]:
            received.set()
            return [cluster_id if is_former else recovery.cluster_id]

        codec = HeartbeatCodec("acme", read_keys(config.cluster.key_file))
        transport = UdpTransport("n2", ADDRESSES, config.heartbeat.port, codec, lambda _: None)
        retirement = Retirement(state, own_ids, stops.append)
        transport.on_notice = retirement.receive
        await transport.start()
        sending = asyncio.create_task(send_notices(recovery.notices))
        await asyncio.wait_for(received.wait(), 60)
        sending.cancel()
        await transport.close()
        await retirement.finish(store, is_installed=False)

    asyncio.run(run())
    assert bool(stops) == is_former and bool(store.maintenance()) != is_former
    with pytest.raises(StartForbiddenError) if is_former else nullcontext():
        check_start(state)
