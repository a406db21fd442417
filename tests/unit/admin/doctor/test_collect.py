"""Collection of facts from the kernel, from servers on loopback and from fake system tools."""

import errno
import os
import socket
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.adapters.net.vip import Nic
from hamgr.admin.doctor.collect import gather, machine, network, zookeeper
from hamgr.admin.doctor.facts import LocalNode, Missing
from hamgr.options import secrets
from hamgr.options.values import ZooKeeperAddress as Address
from tests.unit.admin.doctor.local_configuration import DOCUMENT, HERE
from tests.unit.admin.doctor.tcp_server import HOST, listening
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


assert DOCUMENT is not None


def test_clock_slew_is_within_the_kernels_limits() -> None:
    assert abs(machine.clock().slew) < 0.11, "a tick has 9,000 to 11,000 us (adjtimex(2))"


def test_disk_facts_describe_the_file_system_of_the_directory(tmp_path: Path) -> None:
    found = machine.disk(str(tmp_path))
    assert found.path == str(tmp_path) and found.free > 0 and not found.read_only
    with pytest.raises(OSError):
        machine.disk(str(tmp_path / "none"))


def test_the_unit_of_a_process_is_that_of_its_control_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "SYSTEMD", tmp_path)
    texts = {
        "0::/system.slice/hamgr.service\n": "hamgr.service",
        "0::/system.slice/hamgr.service/hooks\n": "hamgr.service",
        "0::/user.slice/user-0.slice/session-1.scope\n": "",
        "0::/\n": "",
    }
    for text, unit in texts.items():
        monkeypatch.setattr(machine.Path, "read_text", lambda path, text=text: text)
        assert machine.home(1).unit == unit


@contextmanager
def tools(folder: Path, monkeypatch: pytest.MonkeyPatch, **scripts: str) -> Iterator[None]:
    """Put scripts in PATH that stand in for system tools."""
    for name, script in scripts.items():
        tool = folder / name
        tool.write_text(f"#!/bin/sh\n{script}\n")
        tool.chmod(tool.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    yield


def test_interfaces_of_networkd_and_networkmanager_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, more = tmp_path / "10-eth0.network", tmp_path / "keep.conf"
    file.write_text(
        "[Match]\nName=eth0\n[Network]\n#KeepConfiguration=yes\nKeepConfiguration=\nDHCP=no\n"
    )
    more.write_text("[Network]\nKeepConfiguration = static\n")
    with tools(
        tmp_path,
        monkeypatch,
        networkctl=f"""
case $1 in
list) echo "  1 lo   loopback carrier    unmanaged"
      echo "  2 eth0 ether    routable   configured"
      echo "  3 eth1 ether    routable   configuring" ;;
status) case $4 in
    eth0) echo "   Network File: {file}"; echo "                 {more}" ;;
    *) echo "   Network File: {file}" ;;
    esac ;;
esac""",
        nmcli='printf "eth0:unmanaged\\neth2:connected\\nlo:unmanaged\\neth3:disconnected\\n"',
    ):
        found = machine.managers()
    assert found.networkd == {"eth0": "static", "eth1": ""}
    assert found.networkmanager == ("eth2", "eth3")


def test_unit_states_come_from_systemctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "SYSTEMD", tmp_path / "none")
    with pytest.raises(OSError, match="systemd is not the service manager"):
        machine.units()
    monkeypatch.setattr(machine, "SYSTEMD", tmp_path)
    with tools(
        tmp_path,
        monkeypatch,
        systemctl="""
test $2 = hamgr.service && echo enabled && exit
echo "Failed to get unit file state" >&2; exit 1""",
    ):
        assert machine.units().enabled == {"hamgr.service": "enabled", "hamgr-deadman.socket": ""}


def test_hung_or_missing_tool_gives_empty_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "WITHIN_S", 0.05)
    with tools(tmp_path, monkeypatch, networkctl="exec sleep 100", nmcli="exit 8"):
        began = time.monotonic()
        found = machine.managers()
    assert (found.networkd, found.networkmanager) == ({}, ())
    assert time.monotonic() - began < 10


@contextmanager
def answering(**answers: bytes) -> Iterator[Address]:
    """Run a server that gives these answers to four-letter commands."""

    def talk(connection: socket.socket) -> None:
        connection.sendall(answers.get(connection.recv(4).decode(), b""))

    with listening(talk) as port:
        yield Address(HOST, port)


def test_server_answers_and_forbidden_commands_are_collected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zookeeper, "WITHIN_S", 0.5)
    refuses = b"mntr is not executed because it is not in the whitelist.\n"
    with (
        answering(
            srvr=b"Latency min/avg/max: 0/1.5/9\nMode: leader\n",
            mntr=refuses,
            conf=b"tickTime=500\nserver.1=a:1:2\nmembership: \n",
        ) as item,
        answering() as silent,
        answering(
            **dict.fromkeys(
                zookeeper.COMMANDS, b"This ZooKeeper instance is not currently serving requests\n"
            )
        ) as alone,
    ):
        nobody = Address("127.0.0.1", 1)
        cluster = replace(DOCUMENT.cluster, zookeeper=(item, silent, nobody, alone))
        first, second, third, last = zookeeper.ensemble(replace(DOCUMENT, cluster=cluster)).servers
    assert first.answers == {
        "srvr": {"Latency min/avg/max": "0/1.5/9", "Mode": "leader"},
        "conf": {"tickTime": "500", "server.1": "a:1:2", "membership": ""},
    }
    assert (first.forbidden, first.fault, first.answer_ms > 0) == (("mntr",), "", True)
    assert (second.answers, second.fault, second.serves) == ({}, "", True)
    assert (last.answers, last.fault, last.serves) == ({}, "", False)
    assert (third.name, third.fault) == ("127.0.0.1:1", "Connection refused")


def test_mntr_lines_are_split_at_tabs() -> None:
    assert zookeeper.parsed("zk_version\t3.8.0=x\nzk_avg_latency\t0.5\n") == {
        "zk_version": "3.8.0=x",
        "zk_avg_latency": "0.5",
    }


def test_source_address_is_found_without_sending_a_packet() -> None:
    assert ip_address(network.source_address("127.0.0.1")).is_loopback
    assert network.source_address("::1") in ("::1", "")


def test_credentials_are_checked_only_where_they_are_visible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "hamgr.toml"
    config.write_text(GOOD.replace("[address]", '[zookeeper]\nca_file = "%d/ca.pem"\n[address]'))
    nobody = Missing("no agent runs here")
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path / "none")
    assert gather.collect_facts(config, nobody).config.faults == (), "they cannot be seen from here"
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path)
    (fault,) = gather.collect_facts(config, nobody).config.faults
    assert "%d/ca.pem: cannot be read" in fault


def test_hamgr_node_identifies_the_node_without_an_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error for an unidentified node advises setting HAMGR_NODE."""
    config = tmp_path / "hamgr.toml"
    config.write_text(GOOD.replace("10.0.0.1", "127.0.0.1").replace("127.0.0.100", "10.0.0.100"))
    nobody = Missing("no agent runs here")
    monkeypatch.delenv("HAMGR_NODE", raising=False)
    found = gather._here(config, gather.read(config), nobody)
    assert isinstance(found, Missing) and "set HAMGR_NODE" in found.reason
    monkeypatch.setenv("HAMGR_NODE", "n3")
    found = gather._here(config, gather.read(config), nobody)
    assert isinstance(found, LocalNode) and found.node == "n3"


def test_interface_that_disappears_does_not_hide_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def mtu(nic: Nic) -> int:
        if nic.name == "lo":
            return 65536
        raise OSError(errno.ENODEV, "No such device")

    monkeypatch.setattr(network, "_mtu", mtu)
    assert [link.name for link in network._links()] == ["lo"]


def test_endless_answer_of_a_server_is_cut_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zookeeper, "WITHIN_S", 0.3)

    def drip(connection: socket.socket) -> None:
        connection.recv(4)
        while True:
            connection.sendall(b"x")
            time.sleep(0.05)

    with listening(drip) as port:
        began = time.monotonic()
        zookeeper.query(None, Address(HOST, port), "srvr", zookeeper.WITHIN_S)
        assert time.monotonic() - began < 2


def test_unreadable_keys_are_no_fault_of_the_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, key = tmp_path / "hamgr.toml", tmp_path / "key"
    key.touch()
    text = GOOD.replace("[address]", f'[zookeeper]\nca_file = "{key}"\n[address]')
    config.write_text(text.replace(HERE.config.cluster.key_file, str(key)))
    assert gather.collect_facts(config, Missing("no agent")).config.faults
    monkeypatch.setattr(os, "access", lambda *_, **__: False)
    facts = gather.collect_facts(config, Missing("no agent"))
    assert facts.config.faults == () and isinstance(facts.key, Missing) and facts.key.matters
