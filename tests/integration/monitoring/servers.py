"""Runs real monitoring servers in the calling thread's network namespace."""

import http.client
import json
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.integration.field.support import wait_until
from tests.lab import netns
from tests.support import conda

SAMPLES = Path(__file__).parents[3] / "etc/monitoring"
PROMETHEUS, ALERTMANAGER, OPENSEARCH, CONSUL, CONSUL_DNS, SHIPPER = (
    9090,
    9093,
    9200,
    8500,
    8600,
    7413,
)
_VERSIONS = {"consul": "1.7.3", "opensearch": "3.5"}
_OPENSEARCH_START_S = 500


def installed(name: str) -> Path:
    """Return the prefix of a server from conda-forge, and install the server if necessary."""
    prefix = Path("/opt/hamgr-test", name)
    if not (prefix / "bin" / name).exists():
        conda.install(prefix, f"{name}={_VERSIONS[name]}")
    return prefix


@contextmanager
def private_network() -> Iterator[None]:
    """Move the calling thread into a namespace that has only a loopback interface."""
    name = f"tservers{os.getpid()}"
    netns.run("ip", "netns", "add", name)
    try:
        netns.run("ip", "-n", name, "link", "set", "lo", "up")
        with netns.entered(name):
            yield
    finally:
        netns.run("ip", "netns", "delete", name)


@contextmanager
def running(argv: Sequence[object], log: Path) -> Iterator[None]:
    with (
        log.open("a") as output,
        subprocess.Popen([str(each) for each in argv], stdout=output, stderr=output) as process,
    ):
        try:
            yield
        finally:
            process.kill()


def call(port: int, path: str, body: object = None, method: str = "GET") -> Any:
    """Return the JSON response of a local server, or None if there is no successful one."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            text = None if body is None else json.dumps(body)
            connection.request(method, path, text, {"Content-Type": "application/json"})
            response = connection.getresponse()
        except ConnectionError:
            return None
        return json.loads(response.read() or "{}") if response.status == 200 else None


@contextmanager
def prometheus(directory: Path, targets: Iterable[str]) -> Iterator[None]:
    """Run Prometheus with the shipped rules, and an Alertmanager."""
    settings = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(SAMPLES / "prometheus-rules.yml")],
        "alerting": {
            "alertmanagers": [{"static_configs": [{"targets": [f"127.0.0.1:{ALERTMANAGER}"]}]}]
        },
        "scrape_configs": [{"job_name": "hamgr", "static_configs": [{"targets": list(targets)}]}],
    }
    routes = {"route": {"receiver": "none"}, "receivers": [{"name": "none"}]}
    (directory / "prometheus.yml").write_text(json.dumps(settings))
    (directory / "alertmanager.yml").write_text(json.dumps(routes))
    server = (
        *("prometheus", f"--config.file={directory}/prometheus.yml"),
        *(f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address=127.0.0.1:{PROMETHEUS}"),
    )
    manager = (
        *("prometheus-alertmanager", f"--config.file={directory}/alertmanager.yml"),
        *(f"--storage.path={directory}/alertmanager", "--cluster.listen-address="),
        f"--web.listen-address=127.0.0.1:{ALERTMANAGER}",
    )
    with (
        running(manager, directory / "alertmanager.log"),
        running(server, directory / "prometheus.log"),
    ):
        yield


def query(expression: str) -> list[Any]:
    """Return the result of an instant query; it is empty after an error."""
    reply = call(PROMETHEUS, f"/api/v1/query?{urlencode({'query': expression})}")
    return list(reply["data"]["result"]) if reply else []


def grafana_queries(cluster: str) -> dict[str, str]:
    """Return the dashboard's queries by panel, with the variables replaced as Grafana would."""
    text = (SAMPLES / "grafana-dashboard.json").read_text()
    for name, value in (("$cluster", cluster), ("$__rate_interval", "1m"), ("$__range", "5m")):
        text = text.replace(name, value)
    return {panel["title"]: panel["targets"][0]["expr"] for panel in json.loads(text)["panels"]}


def consul_command(directory: Path, node: str, address: str, server: str) -> list[str]:
    """Return the command of a Consul agent, which is the server if it has the server's address."""
    role = (
        ("-server", "-bootstrap")
        if address == server
        else (f"-retry-join={server}", "-retry-interval=1s")
    )
    return [
        *(str(installed("consul") / "bin/consul"), "agent", *role, f"-node={node}"),
        *(f"-bind={address}", f"-data-dir={directory}/consul-{node}", "-disable-host-node-id"),
        "-hcl=disable_update_check=true",
    ]


def resolve(name: str) -> set[str]:
    """Return the IPv4 addresses that the local Consul's DNS server gives for a name."""
    from scapy.layers.dns import DNS, DNSQR

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.sendto(bytes(DNS(qd=DNSQR(qname=name))), ("127.0.0.1", CONSUL_DNS))
        try:
            reply = DNS(client.recv(4096))
        except OSError:
            return set()
    return {record.rdata for record in reply.an or ()}


@contextmanager
def opensearch(logs: Path) -> Iterator[None]:
    """Run OpenSearch with the shipped index template."""
    prefix = installed("opensearch")
    home = prefix / "libexec/opensearch"
    (home / "plugins").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as data:
        # OpenSearch refuses to run as root.
        shutil.copytree(home / "config", f"{data}/config")
        (home / "logs").mkdir(exist_ok=True)
        subprocess.run(["chown", "-R", "nobody", data, home / "logs"], check=True)
        argv = (
            *("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-C", data),
            *(f"OPENSEARCH_JAVA_HOME={prefix}/lib/jvm", f"OPENSEARCH_PATH_CONF={data}/config"),
            f"OPENSEARCH_TMPDIR={data}",
            "OPENSEARCH_JAVA_OPTS=-Xms256m -Xmx256m -XX:TieredStopAtLevel=1",
            *(prefix / "bin/opensearch", "-Ediscovery.type=single-node"),
            *(f"-Epath.data={data}/data", f"-Epath.logs={data}/logs"),
            "-Ecluster.routing.allocation.disk.threshold_enabled=false",
        )
        template = json.loads((SAMPLES / "index-template.json").read_text())
        with running(argv, logs / "opensearch.log"):
            wait_until(
                lambda: call(OPENSEARCH, "/_index_template/hamgr", template, "PUT"),
                "OpenSearch accepts the index template",
                _OPENSEARCH_START_S,
            )
            yield


def index_logs(datagrams: Sequence[bytes], logs: Path) -> None:
    """Pass log records through rsyslog with the shipped settings, until OpenSearch has them all."""
    argv = ("rsyslogd", "-n", "-f", SAMPLES / "rsyslog.conf", "-i", logs / "rsyslog.pid")

    def is_indexed(count: int) -> bool:
        call(OPENSEARCH, "/hamgr-*/_refresh", method="POST")
        return bool((call(OPENSEARCH, "/hamgr-*/_count") or {}).get("count") == count)

    with running(argv, logs / "rsyslog.log"), socket.socket(type=socket.SOCK_DGRAM) as sender:
        wait_until(lambda: netns.run("ss", "-Hlun", f"sport = :{SHIPPER}"), "rsyslog listens")
        for count, datagram in enumerate(datagrams, 1):
            sender.sendto(datagram, ("127.0.0.1", SHIPPER))
            if count % 50 == 0 or count == len(datagrams):  # More could overflow the socket.
                wait_until(lambda: is_indexed(count), f"{count} records are indexed", 120)  # noqa: B023


def search(text: str) -> list[Any]:
    """Return the records that match a query string, oldest first."""
    body = {"query": {"query_string": {"query": text}}, "sort": ["@timestamp"], "size": 1000}
    return [hit["_source"] for hit in call(OPENSEARCH, "/hamgr-*/_search", body)["hits"]["hits"]]
