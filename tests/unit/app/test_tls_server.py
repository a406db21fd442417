"""The proxies, the TLS server and the packet filter of an application agree on its ports."""

import os
import shutil
import subprocess
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.adapters import certificates
from hamgr.admin.provision.filter_rules import private_ports, tls_targets
from hamgr.app.node import tls_server
from hamgr.app.node.peer_certificate import peer_files
from hamgr.app.node.tls_server import server_files
from hamgr.config.apps import application
from hamgr.config.probes import probe_plan
from hamgr.config.specs import service_configs
from hamgr.drivers.balancer.peer_tls import tls_port
from tests.unit.config.applications import COMPLETE, TABLE, stored_text, valid

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
def test_every_connection_to_another_node_is_verified(database: str) -> None:
    text = stored_text(f'{TABLE}database = "{database}"\n', COMPLETE)
    config = valid(text)
    app = config.applications["crm"]
    node = next(iter(app.nodes))
    served = "".join(file.text for file in server_files(app, node).values())
    for service in service_configs(config):
        settings = service.settings
        if service.driver == "pgbouncer":
            assert service.quiesced_groups[0].issuers
        if service.driver in ("haproxy", "replicated-directory"):
            assert settings.peer_cert_file == app.peer_cert_file
        if service.driver == "haproxy":
            for port in (settings.backends.port, *(each.port for each in settings.routes)):
                assert f":{tls_port(port)} ssl" in served
                assert port in tls_targets([text]) & private_ports([text])[0]
    assert not server_files(replace(app, nodes={node: app.nodes[node]}), node)


def test_no_probe_asks_for_a_port_that_is_closed_to_other_nodes() -> None:
    text = stored_text(f'{TABLE}database = "mariadb"\n', COMPLETE)
    config = valid(text)
    probed = {each.port for each in probe_plan(config).expected.targets}
    assert probed.isdisjoint(tls_targets([text]))
    assert tls_port(config.applications["crm"].database_port) in probed


def test_proxy_reloads_only_for_new_certificates_or_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reloads(certificates: str) -> bool:
        assert not [*tls_server.keep_current("crm", certificates, has_changed=False)]
        return bool(systemd.attempt.call_args.args[0] == "reload")

    program = Path(shutil.copy("/bin/cat", tmp_path))
    monkeypatch.setattr(tls_server, "_RUN", tmp_path)
    monkeypatch.setattr(tls_server, "systemctl", systemd := Mock())
    monkeypatch.setattr("hamgr.adapters.process.outdated._is_temporary", lambda _: False)
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as proxy:
        assert proxy.stdin and proxy.stdout
        os.write(proxy.stdin.fileno(), b"started\n")
        proxy.stdout.readline()
        systemd.show.return_value = {"MainPID": proxy.pid}
        assert [*map(reloads, "aabb")] == [True, False, True, False]
        program.unlink()
        assert reloads("b")


def test_certificate_changes_only_with_the_key_or_before_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = valid(stored_text(TABLE, COMPLETE)).applications["crm"]
    monkeypatch.setattr(application, "ROOT", str(tmp_path))
    Path(app.directory).mkdir()
    first = peer_files(app, "n1", [b"key"])
    for path, file in first.items():
        Path(path).write_text(file.text)
    assert peer_files(app, "n1", [b"key"]) == first
    assert {*peer_files(app, "n1", [b"other"]).values()}.isdisjoint(first.values())
    for path, file in first.items():
        late = certificates.validity(file.text).end - timedelta(days=365)
        clock = Mock(now=Mock(return_value=late))
        monkeypatch.setattr("hamgr.app.node.peer_certificate.datetime", clock)
        assert peer_files(app, "n1", [b"key"])[path] != file
