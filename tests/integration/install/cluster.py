"""Installs hamgr on fresh nodes, and observes the cluster from outside."""

import json
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import permutations
from pathlib import Path
from typing import Any

from hamgr.model.codec import fingerprint
from tests.integration.install import application
from tests.integration.install.nodes import PACKAGE_S, Node, Site, wait_for
from tests.lab import netns

VIP = application.ADDRESS[0]
NODES = """
[cluster]
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[node.n2]
addresses = ["10.0.0.12"]
[node.n3]
addresses = ["10.0.0.13"]
"""
"""The beginning of a configuration for three nodes."""
APPLICATION_UNIT = "[Service]\nExecStart=/usr/bin/python3 -IS /usr/local/lib/application.py\n"


def install_package(node: Node) -> None:
    """Install hamgr from the site's repository, and the test application as app.service."""
    node.write("/usr/local/lib/application.py", Path(application.__file__).read_text())
    node.write("/etc/systemd/system/app.service", APPLICATION_UNIT)
    node.run("apt-get update -qq; apt-get install -y hamgr", PACKAGE_S)


def status(node: Node) -> dict[str, Any]:
    """Return the result of `hamgr status --json` on a node."""
    result = node.attempt("hamgr status --json")
    assert result.stdout, result.stderr
    document: dict[str, Any] = json.loads(result.stdout)
    return document


def problem_codes(node: Node) -> set[str]:
    """Return the codes of the problems that a node reports."""
    return {problem["code"] for problem in status(node)["problems"]}


def activity(node: Node) -> list[float]:
    """Return the monotonic times at which the application was running on a node."""
    return [float(line) for line in node.read(application.ACTIVITY).split("\n")[:-1]]


class Cluster:
    """A cluster on a site, with one group that has the VIP."""

    def __init__(self, site: Site) -> None:
        self.site = site

    def create(self, configuration: str, timing: str = "virtual-machine") -> None:
        """Run `hamgr init` and `hamgr join`. The default timing tolerates a busy machine."""
        first, *others = self.site.nodes
        first.write("crm.toml", configuration)
        first.run(f"hamgr init --from-file crm.toml --timing {timing}")
        for node in others:
            node.write("hamgr.bundle", first.read("hamgr.bundle"), 0o600)
        self.site.each(lambda node: node.run("hamgr join hamgr.bundle"), others)

    def rotate_key(self) -> None:
        """Replace the cluster key on all nodes."""
        key = secrets.token_bytes(32)
        old = fingerprint(bytes.fromhex(self.site.nodes[0].read("/etc/hamgr/cluster.key")))
        self.site.each(lambda node: node.write("new.key", f"{key.hex()}\n", 0o600))
        for step in ("add new.key", f"use {fingerprint(key)} --yes", f"drop {old} --yes"):
            command = f"timeout 300 sh -c 'until hamgr key {step}; do sleep 1; done'"
            self.site.each(lambda node: node.run(command, 330))  # noqa: B023

    def wait_healthy(self, *tolerated: str) -> None:
        """Wait until no node reports a problem, other than those with the `tolerated` codes."""
        for node in self.site.nodes:
            try:
                wait_for(lambda: problem_codes(node) <= {*tolerated}, "a healthy cluster")  # noqa: B023
            except TimeoutError as error:
                error.add_note(node.attempt("hamgr status").stdout)
                raise

    def wait_online(self) -> None:
        """Wait until heartbeats renew the lease of every node, so that none needs ZooKeeper."""
        first = self.site.nodes[0]
        wait_for(
            lambda: {node["state"] for node in status(first)["nodes"]} == {"online"},
            "all nodes to be online",
        )

    def holder(self, *, other_than: Node | None = None) -> Node:
        """Wait until a node has the VIP, and return it."""
        nodes = [node for node in self.site.nodes if node != other_than]
        return wait_for(lambda: next((n for n in nodes if n.has_address(VIP)), None), "the VIP")

    def others(self, node: Node) -> list[Node]:
        """Return all nodes except `node`."""
        return [other for other in self.site.nodes if other != node]

    def connect(self) -> socket.socket:
        """Connect the client to the application through the VIP. Raises OSError."""
        connection = netns.open_socket(self.site.switch, socket.AF_INET, socket.SOCK_STREAM)
        try:
            connection.settimeout(2)
            connection.connect(application.ADDRESS)
        except OSError:
            connection.close()
            raise
        return connection

    def wait_served_by(self, node: Node) -> None:
        """Wait until the application on `node` answers the client."""

        def answers() -> bool:
            with suppress(OSError), self.connect() as connection:
                connection.sendall(b"?")
                return connection.recv(64).decode() == node.name
            return False

        wait_for(answers, f"an answer from {node.name}")

    @contextmanager
    def single_holder(self, vip: str = VIP) -> Iterator[None]:
        """Fail if two nodes have a VIP at the same time while the block runs."""
        overlaps: set[tuple[Node, Node]] = set()
        done, nodes = threading.Event(), self.site.nodes

        def watch() -> None:
            while not done.wait(0.02):
                holders = [node for node in nodes if node.has_address(vip)]
                # The reads are not simultaneous, so the first node is read before and after.
                overlaps.update(
                    (a, b)
                    for a, b in permutations(holders, 2)
                    if a.has_address(vip) and b.has_address(vip) and a.has_address(vip)
                )

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
        finally:
            done.set()
            watcher.join()
        assert not overlaps, f"these nodes had {vip} at the same time: {overlaps}"

    @contextmanager
    def uninterrupted_load(self) -> Iterator[None]:
        """Send requests over one connection while the block runs, and fail if one is lost."""
        errors: list[OSError] = []
        done = threading.Event()

        def request(connection: socket.socket) -> None:
            try:
                is_last = False
                while not is_last:
                    is_last = done.wait(0.005)
                    connection.sendall(b"?")
                    if not connection.recv(64):
                        raise ConnectionError("the application closed the connection")
            except OSError as error:
                errors.append(error)

        with self.connect() as connection, self.single_holder():
            connection.settimeout(30)
            client = threading.Thread(target=request, args=(connection,))
            client.start()
            try:
                yield
            finally:
                done.set()
                client.join()
        assert not errors, f"the client's connection broke: {errors}"

    @contextmanager
    def failover(self) -> Iterator[Node]:
        """Yield the holder. The block makes it fail, and another node must take over safely."""
        old = self.holder()
        self.wait_served_by(old)
        began = time.monotonic()
        with self.single_holder():
            yield old
            new = self.holder(other_than=old)
            self.wait_served_by(new)
        started = wait_for(lambda: [at for at in activity(new) if at > began], "the application")[0]
        assert activity(old)[-1] < started, f"the application ran on both {old} and {new}"

    def journals(self) -> str:
        """Return the recent log of each node, for the report of a failed test."""
        selection = ("-n", "60", "-t", "hamgr", "-t", "hamgr-deadman", "-t", "systemd")
        return "\n".join(node.journal(*selection) for node in self.site.nodes)
