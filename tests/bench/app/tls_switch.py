"""Turns TLS between the nodes of an installed application off and on within seconds.

hamgr has no setting for this. The agents are therefore stopped in maintenance mode, and the servers
get edited copies of their generated files. The site is unusable afterwards.
"""

import csv
import re
import socket
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hamgr.admin.provision.filter_rules import SERVICES_TABLE
from hamgr.drivers.balancer.peer_tls import PORT_DISTANCE, tls_options
from hamgr.drivers.replicated_directory import volume as volumes
from tests.integration.install.nodes import Node, wait_for

FILES = "/srv/hamgr/crm"
_BRICK_PORT = 24100
_TLS_OPTIONS = re.escape(tls_options("FILE", "FILE")).replace("FILE", r"\S+")


def without_tls(configuration: str) -> str:
    """Return a configuration of HAProxy that reaches other nodes' servers at their own ports."""

    def own_port(match: re.Match[str]) -> str:
        return f"{match[1]}{int(match[2]) - PORT_DISTANCE}"

    text = re.sub(rf"(:\+?)(\d+) {_TLS_OPTIONS}", own_port, configuration)
    text = re.sub(r"( port )(\d+)(?= check-ssl)", own_port, text)
    return re.sub(rf" {_TLS_OPTIONS}| check-ssl| check-alpn \S+", "", text)


def running_configuration(directory: Path) -> str:
    """Return a proxy's configuration, in which exactly the servers in maintenance are disabled."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(directory / "api.sock"))
        connection.sendall(b"show stat\n")
        with connection.makefile() as answer:
            rows = list(csv.DictReader(answer))
    disabled = {(row["# pxname"], row["svname"]) for row in rows if row["status"] == "MAINT"}
    sections = re.split(r"(?m)^(?=\S)", (directory / "haproxy.conf").read_text())
    return "".join(_with_disabled(section, disabled) for section in sections)


def _with_disabled(section: str, disabled: Collection[tuple[str, str]]) -> str:
    def edit(server: re.Match[str]) -> str:
        is_disabled = (section.split()[1], server[1]) in disabled
        return server[0].replace(" disabled", "") + (" disabled" if is_disabled else "")

    return re.sub(r"(?m)^ +server (\S+) .*", edit, section)


def mount_point(is_encrypted: bool) -> str:
    """Return where one of the benchmark's two volumes is always mounted."""
    return "/srv/encrypted" if is_encrypted else "/srv/unencrypted"


class TlsSwitch:
    """One node of a cluster in maintenance mode. The methods raise LabError or TimeoutError.

    A brick cannot change its transport while it runs. Two new volumes with the settings of the
    application's own, one of them without TLS, are therefore mounted over that in turn.
    """

    def __init__(self, node: Node) -> None:
        """Read the state of the node, whose agent must still be running."""
        self._node = node
        run = node.run_directory / "hamgr"
        sockets = run.glob("haproxy/crm-*/api.sock")
        self._proxies = {each.parent: running_configuration(each.parent) for each in sockets}
        assert self._proxies, f"{node} runs no proxy of the application crm"
        poolers = run.glob("pgbouncer/crm-*/pgbouncer.ini")
        self._poolers = {file: file.read_text() for file in poolers}
        description = volumes.description_file(run / "replicated-directory", FILES)
        own = msgspec.json.decode(description.read_bytes(), type=volumes.Volume)
        self._volumes = (
            replace(own, path=mount_point(True), port=_BRICK_PORT),
            replace(own, path=mount_point(False), port=_BRICK_PORT + 1, cert_file="", ca_file=""),
        )
        self._is_mounted = False

    def prepare(self) -> None:
        """Stop all that would undo the changes, admit plain connections, and start the bricks."""
        self._node.run(f"""
            systemctl stop hamgr.service
            systemctl stop 'hamgr-*.timer' 'hamgr-*.path'
            systemctl stop 'hamgr-job-*' 'hamgr-files-check-*' hamgr-apps hamgr-zookeeper-filter
            nft delete table {SERVICES_TABLE}
            for priority in $(ip rule | awk -F: '/prohibit/ {{ print $1 }}'); do
                ip rule delete priority $priority
            done
        """)
        if self._poolers:
            self._node.run("sed -i 's/^hostssl /host /' /etc/postgresql/*/*/pg_hba.conf")
            self._query("SELECT pg_reload_conf()")
        for volume in self._volumes:
            self._node.run(f"""
                mkdir -p {volume.directory} {volume.path}; cd {volume.directory}; chattr +S .
                mkdir -m 700 indices brick brick/.glusterfs
            """)
            self._start(volume, "brick", volumes.brick_volfile(volume))

    def mount(self) -> None:
        """Mount both volumes, and wait until they reach all bricks. All nodes must be prepared."""
        checks = []
        for volume in self._volumes:
            self._start(volume, "mount", volumes.mount_volfile(volume))
            for client in map(volumes.client_name, volume.hosts):
                state = f"{volume.path}/.meta/graphs/active/{client}/private"
                checks.append(f"grep -q '^connected = 1' {state}")
        script = "; ".join(checks)
        wait_for(lambda: not self._node.attempt(script).returncode, "the new volumes", 60)

    def copy_files(self) -> None:
        """Fill both volumes with the application's files. One node does this for all."""
        for volume in self._volumes:
            self._node.run(f"cp -dRp {FILES}/. {volume.path}")

    def select(self, is_encrypted: bool) -> None:
        """Choose how this node reaches the others. This closes its proxies' connections."""
        script = [f"umount --lazy {FILES}"] if self._is_mounted else []
        script.append(f"mount --bind {mount_point(is_encrypted)} {FILES}")
        for directory, text in self._proxies.items():
            (directory / "haproxy.conf").write_text(text if is_encrypted else without_tls(text))
            former = int((directory / "pid").read_text())
            script += (f"systemctl reload {_unit(directory)}", f"kill {former}")
        for file, text in self._poolers.items():
            plain = re.sub(r"(?<=server_tls_sslmode = ).*", "disable", text)
            file.write_text(text if is_encrypted else plain)
            script.append(f"systemctl kill --signal=HUP {_unit(file.parent)}")
        self._node.run("; ".join(script))
        self._is_mounted = True

    def close_other_sessions(self, is_encrypted: bool) -> None:
        """End the PostgreSQL sessions that a pooler has kept from before `select`."""
        self._query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) "
            f"WHERE backend_type = 'client backend' AND client_port > 0 AND ssl <> {is_encrypted}"
        )

    def _query(self, statement: str) -> None:
        for text in self._poolers.values():
            port = re.findall(r" port=(\d+)", text)[0]
            self._node.run(f'cd /; runuser -u postgres -- psql -X -p {port} -c "{statement}"')

    def _start(self, volume: volumes.Volume, role: str, volfile: str) -> None:
        file = self._node.run_directory / f"{volume.name}.{role}.vol"
        file.write_text(volfile)
        (served,) = re.findall(r"ExecStart=(.*)", volumes.units(volume)[role])
        command = re.sub(r"( --volfile\S+)+", f" --volfile=/run/{file.name}", served)
        self._node.run(f"systemd-run --unit=bench-{volume.name}-{role} {command}")


def _unit(directory: Path) -> str:
    return f"hamgr-server-{directory.name.replace('@', ':')}.service"
