"""`hamgr status` as a command: its sources, imports and exit status."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.cli.status import status as command
from hamgr.client import agent as client
from hamgr.control import AgentStatus, text_hash
from tests.support.netns import interrupts
from tests.unit.status import cluster
from tests.unit.status.cluster import on_holder, peer, snapshot

pytestmark = pytest.mark.quick


def with_peers(status: AgentStatus) -> AgentStatus:
    peers = (cluster.status(snapshot(groups=()), node=node) for node in ("n1", "n3"))
    return replace(
        status, peer_statuses={each.node: msgspec.json.encode(each).decode() for each in peers}
    )


def encode(status: AgentStatus) -> bytes:
    return msgspec.json.encode({"status": status}) + b"\n"


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (cluster.status(), 0),
        (on_holder(), 1),
        (cluster.status(snapshot(peers=(peer("n1", reports=()), peer("n3")))), 2),
        (replace(cluster.status(), snapshot=None), 3),
    ],
)
def test_exit_status(agent: Callable[[bytes], Path], status: AgentStatus, code: int) -> None:
    run_dir = agent(encode(with_peers(status)))
    result = CliRunner().invoke(command, ["--run-dir", str(run_dir), "--json"])
    assert result.exit_code == code, result.output
    assert json.loads(result.output)["source"] == "agent"


def test_health_is_unknown_without_agent_and_configuration(tmp_path: Path) -> None:
    result = CliRunner().invoke(
        command, ["--run-dir", str(tmp_path), "--config", str(tmp_path / "none.toml")]
    )
    assert result.exit_code == 3
    assert "the agent is not running" in result.output
    assert "cannot query ZooKeeper" in result.output


@pytest.mark.parametrize("options", [[], ["--json"], ["--verbose"], ["--wait"]])
def test_retired_node_says_so_without_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    (tmp_path / "retired").write_text("n2\n")
    monkeypatch.setattr("hamgr.client.status.RUN_DIR", tmp_path)
    monkeypatch.setattr("hamgr.client.status.STATE_DIR", tmp_path)
    monkeypatch.delattr("hamgr.client.fallback.fallback_inputs")
    result = CliRunner().invoke(command, ["--run-dir", str(tmp_path), *options])
    assert result.exit_code == 3, result.output
    assert "recover-last-node.md" in result.output


def test_dead_agent_is_distinguished_from_a_missing_one(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / client.SOCKET))
    with pytest.raises(client.AgentDown, match="the agent has died"):
        client.call(tmp_path, {"do": "status"})


def test_frozen_agent_times_out(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(tmp_path / client.SOCKET))
        hung.listen()
        with pytest.raises(client.AgentDown, match="did not respond within"):
            list(client.stream(tmp_path, {"do": "status"}, timeout_s=0.05))


def test_piped_output_is_neither_wrapped_nor_coloured(agent: Callable[[bytes], Path]) -> None:
    run_dir = agent(encode(with_peers(on_holder())))
    environment = {"COLUMNS": "40", "TERM": "xterm", "FORCE_COLOR": "1"}
    output = CliRunner().invoke(command, ["-v", "--run-dir", str(run_dir)], env=environment).output
    assert "deadline, deadman, lifetime\n" in output and "\x1b" not in output


def with_file(file: Path, applied: str) -> AgentStatus:
    """Write a configuration file, and return the status of an agent that uses its text."""
    file.write_text(applied)
    status = with_peers(cluster.status())
    process = replace(status.process, config=str(file), config_text_hash=text_hash(applied))
    return replace(status, process=process)


@pytest.mark.parametrize("is_edited", [False, True])
def test_only_an_edited_configuration_file_is_noted(
    agent: Callable[[bytes], Path], tmp_path: Path, is_edited: bool
) -> None:
    file = tmp_path / "hamgr.toml"
    run_dir = agent(encode(with_file(file, "the applied text")))
    if is_edited:
        file.write_text("another text")
    assert (
        str(file) in CliRunner().invoke(command, ["--run-dir", str(run_dir)]).output
    ) == is_edited


def test_json_status_imports_no_slow_library_if_the_agent_responds(
    agent: Callable[[bytes], Path], tmp_path: Path
) -> None:
    run_dir = agent(encode(with_file(tmp_path / "hamgr.toml", "the applied text")))
    code = (
        f"import sys; sys.argv = ['hamgr', 'status', '--json', '--run-dir', {str(run_dir)!r}]\n"
        "from hamgr.cli.main import main\n"
        "try: main()\n"
        "except SystemExit as end: assert end.code == 0, end.code\n"
        "heavy = {'kazoo', 'pyroute2', 'scapy', 'asyncio', 'rich'}\n"
        "heavy = {*heavy, 'hamgr.engine.engine', 'hamgr.config.load'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=False,
        env=dict(os.environ),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "healthy" in result.stdout


def serve(listener: socket.socket) -> None:
    """Act as an agent that alternates between two responses."""
    with contextlib.suppress(OSError):
        for status in itertools.cycle((cluster.status(), on_holder())):
            connection, _ = listener.accept()
            with connection:
                connection.recv(65536)
                connection.sendall(encode(status))


@pytest.mark.ci
def test_watch_continues_across_agent_restarts_until_interrupted(
    tmp_path: Path,
) -> None:
    run_dir, config = tmp_path / "run", tmp_path / "none.toml"
    run_dir.mkdir()
    command = [
        sys.executable,
        "-m",
        "hamgr",
        "status",
        "--watch",
        "--json",
        "--run-dir",
        str(run_dir),
        "--config",
        str(config),
    ]
    with interrupts():
        watching = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    with watching as watch:
        try:
            assert watch.stdout is not None
            assert json.loads(watch.stdout.readline())["source"] == "nothing"
            with socket.socket(socket.AF_UNIX) as listener:
                listener.bind(str(run_dir / client.SOCKET))
                listener.listen()
                threading.Thread(target=serve, args=(listener,), daemon=True).start()
                holders: set[str] = set()
                while holders != {"n1", "n2"}:
                    update = json.loads(watch.stdout.readline())
                    holders |= {group["holder"] for group in update["groups"]}
                listener.shutdown(socket.SHUT_RDWR)
            while json.loads(watch.stdout.readline())["source"] != "nothing":
                pass
            watch.send_signal(signal.SIGINT)
            assert watch.wait() == 0
        finally:
            watch.kill()
