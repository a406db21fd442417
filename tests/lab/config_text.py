"""Generates the configuration file and the secrets that all agents of a lab share."""

import os
import secrets
import sys
from collections.abc import Iterable
from pathlib import Path

from hamgr.model.types import MILLISECOND
from tests.lab import hook, network, secure_zookeeper, user_groups, zookeeper
from tests.lab.spec import GROUP, LabSpec, address, vips

FILE = "hamgr.toml"
KEY = "cluster.key"
SERVICE = "diary"
"""The name of the first group's service in a lab with hooks."""
STOP_WITHIN = 'stop_within = "0s"\n'
"""The test hooks share no data, so a takeover need not wait for them to stop."""


def write(spec: LabSpec, directory: Path) -> None:
    """Write the configuration and its secrets to the lab's directory."""
    if spec.secure:
        zookeeper.make_secrets(spec)
    if spec.has_local_dir:
        user_groups.local_dir(directory).mkdir()
    (directory / FILE).write_text(text(spec, directory))
    descriptor = os.open(directory / KEY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w") as key:
        key.write(secrets.token_hex(32) + "\n")


def text(spec: LabSpec, directory: Path) -> str:
    """Return the configuration as TOML."""
    servers = _toml_array(f"{address(node, 1)}:{zookeeper.port(spec)}" for node in spec.servers)
    if spec.custom_groups:
        groups = user_groups.expand(spec.custom_groups, directory)
    else:
        groups = _generated(spec, directory)
    return (
        f'[cluster]\nname = "{spec.name}"\nzookeeper = {servers}\n'
        f'key_file = "{directory / KEY}"\n\n'
        f'[heartbeat]\ninterval = "{spec.interval / MILLISECOND:g}ms"\n\n'
        f"{_access(directory) if spec.secure else ''}"
        f"{''.join(_node(spec, node) for node in spec.members)}"
        f"{groups}"
    )


def _node(spec: LabSpec, node: str) -> str:
    addresses = _toml_array(address(node, ring) for ring in spec.rings_of(node))
    lines = [f"[node.{node}]", f"addresses = {addresses}"]
    if node not in spec.voters:
        lines.append("voter = false")
    if node not in spec.group_nodes:
        lines.append("witness = true")
    return "\n".join(lines) + "\n\n"


def _access(directory: Path) -> str:
    """Return the [zookeeper] table for a lab with TLS and SASL."""
    return (
        f'[zookeeper]\nca_file = "{directory / secure_zookeeper.CA}.pem"\n'
        f'cert_file = "{directory / secure_zookeeper.CLIENT}.pem"\n'
        f'key_file = "{directory / secure_zookeeper.CLIENT}.key"\n'
        f'user = "{secure_zookeeper.USER}"\n'
        f'password_file = "{directory / secure_zookeeper.PASSWORD}"\n'
        "set_acls = true\n\n"
    )


def _generated(spec: LabSpec, directory: Path) -> str:
    groups = "".join(_group(spec, group) for group in spec.group_names)
    return groups + (_service(directory) if spec.hooks else "")


def _group(spec: LabSpec, group: str) -> str:
    """Return a group's table. The node order is rotated to spread the groups over the nodes."""
    nodes = spec.group_nodes
    first = spec.group_names.index(group) % len(nodes)
    vip, vip6 = vips(group)
    return (
        f"[group.{group}]\n"
        f"nodes = {_toml_array(nodes[first:] + nodes[:first])}\n"
        f'vips = ["{vip}/24", '
        f'{{ address = "{vip6}/64", interface = "{network.interface(1)}" }}]\n'
        f"{STOP_WITHIN if spec.hooks and group == GROUP else ''}\n"
    )


def _service(directory: Path) -> str:
    """Return the test service's table, which allows one restart within a short window."""
    command = _toml_array((sys.executable, "-I", "-S", hook.__file__, str(directory)))
    return (
        f'[[group.{GROUP}.service]]\nname = "{SERVICE}"\n'
        f"promote = {command}\ndemote = {command}\n"
        f'promote_timeout = "10s"\ndemote_timeout = "2s"\nmax_restarts = 1\nrestart_window = "5s"\n'
        f'monitor = {{ command = {command}, interval = "500ms" }}\n'
    )


def _toml_array(values: Iterable[str]) -> str:
    return "[" + ", ".join(f'"{value}"' for value in values) + "]"
