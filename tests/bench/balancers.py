"""`make balancer-bench`: the comparisons in docs/developer/benchmarks.md, "Load balancers"."""

import json
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import mean, median

import click

from hamgr.model.types import MILLISECOND, SECOND
from tests.integration.balancers import client, cluster
from tests.integration.balancers.support import (
    NODES,
    free_port,
    process,
    running_backends,
    running_balancer,
)
from tests.integration.field.support import active_nodes, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.spec import VIP, address
from tests.support.server_units import attached_systemd

PROXIES = ("haproxy", "nginx")
SETTLE_S, MEASURE_S, THROUGHPUT_S = 22, 10, 1
SLOW_S = 0.5
"""A request that takes longer was affected by a power cut."""
AFTER_CUT_S = 16
HAPROXY = """\
global
    maxconn 4000
defaults
    mode http
    option forwardfor
    option redispatch
    timeout connect 5s
    timeout client 50s
    timeout server 50s
frontend front
    bind {listen}
    http-request set-header X-Forwarded-Proto http
    default_backend app
backend app
    balance roundrobin
{servers}
"""
NGINX = """\
daemon off; user www-data; pid {directory}/pid; error_log stderr; worker_processes auto;
events {{ worker_connections 8000; }}
http {{
    access_log off;
    {temporary}
    upstream app {{ {servers} keepalive 64; }}
    server {{
        listen {listen};
        location / {{
            proxy_pass http://app;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header X-Forwarded-Proto $scheme;
        }}
    }}
}}
"""

Row = tuple[str, float, float, Callable[[float], bool]]
"""A comparison: its name, hamgr's value, the reference value, and the test of their ratio."""


@contextmanager
def hand_written(
    proxy: str, listen: str, backends: Sequence[str], wrap: Callable[[list[str]], list[str]] = list
) -> Iterator[None]:
    """Run a proxy with an ordinary configuration and its default health checks."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "proxy.conf")
        if proxy == "haproxy":
            servers = "\n".join(f"    server s{n} {each} check" for n, each in enumerate(backends))
            file.write_text(HAPROXY.format(listen=listen, servers=servers))
            argv = ["haproxy", "-q", "-f", str(file)]
        else:
            kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            temporary = " ".join(f"{kind}_temp_path {directory}/temporary;" for kind in kinds)
            servers = " ".join(f"server {each};" for each in backends)
            values = {"listen": listen, "servers": servers, "temporary": temporary}
            file.write_text(NGINX.format(directory=directory, **values))
            argv = ["nginx", "-e", "stderr", "-c", str(file)]
        with process(wrap(argv)):
            yield


def _keys(listen: str, port: int, algorithm: str) -> str:
    return (
        f'listen = "{listen}"\nbackends = {{ group = "app", port = {port} }}\n'
        f'algorithm = "{algorithm}"\nhealth_check = {{ path = "/" }}'
    )


def response_time(proxy: str, runs: int) -> Iterator[Row]:
    """Compare the mean latencies, and measure how far a settled weight moves up and down."""
    weighted, even = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with (
        attached_systemd(),
        running_backends({"n1": 5, "n2": 20, "n3": 80}) as port,
        running_balancer(proxy) as balancer,
        running_balancer(proxy, "reference") as reference,
    ):
        balancer.start(_keys(weighted, port, "least-response-time"))
        reference.start(_keys(even, port, "round-robin"))
        history = []
        with client.load(list, 50, "/", weighted, even) as results:
            time.sleep(SETTLE_S)
            began = time.monotonic()
            for _ in range(runs * MEASURE_S):
                history.append([row.weight or 0 for row in balancer.backends.values()])
                time.sleep(1)
    results = [each for each in results if each.began > began]
    assert not [each for each in results if each.error], "requests have failed"
    ours, theirs = (
        1000 * mean(each.ended - each.began for each in results if each.target == target)
        for target in (weighted, even)
    )
    yield f"{proxy}: mean latency, ms (round robin)", ours, theirs, lambda ratio: ratio <= 0.6
    swing = max(
        min(max(weights[: at + 1]), max(weights[at:])) / weight
        for weights in zip(*history, strict=True)
        for at, weight in enumerate(weights)
    )
    peak = max(
        weight / max(min(weights[: at + 1]), min(weights[at:]))
        for weights in zip(*history, strict=True)
        for at, weight in enumerate(weights)
    )
    yield f"{proxy}: largest reversal of a weight", max(swing, peak), 1, lambda ratio: ratio <= 1.5


def throughput(proxy: str, runs: int) -> Iterator[Row]:
    """Compare the medians of alternating runs. The backends are one HAProxy that only answers."""
    generated, manual = (f"127.0.0.1:{free_port()}" for _ in range(2))
    port = free_port()
    backends = [f"{host}:{port}" for host in NODES.values()]
    with attached_systemd(), tempfile.NamedTemporaryFile("w") as file:
        file.write(
            f"global\n maxconn 1000\n nbthread 1\nfrontend app\n mode http\n timeout client 50s\n"
            f" bind {','.join(backends)}\n http-request return status 200\n"
        )
        file.flush()
        with process(["haproxy", "-q", "-f", file.name]), running_balancer(proxy) as balancer:
            wait_until(lambda: not client.request(backends[0]).error, "the backends answer")
            balancer.start(_keys(generated, port, "round-robin"))
            with hand_written(proxy, manual, backends):
                wait_until(lambda: not client.request(manual).error, "the proxy answers")
                # The machine's speed drifts within seconds, so the runs are many and short.
                rates = [(_wrk(generated), _wrk(manual)) for _ in range(8 * runs)]
    ours, theirs = map(median, zip(*rates, strict=True))
    yield f"{proxy}: requests/s (hand-written)", ours, theirs, lambda ratio: ratio >= 0.95


def _wrk(target: str) -> float:
    command = ["wrk", "-t1", "-c32", f"-d{THROUGHPUT_S}s", f"http://{target}/"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "Non-2xx" not in output, output
    return float(re.findall(r"Requests/sec:\s*([\d.]+)", output)[0])


def power_cut(runs: int, interval_ms: int) -> Iterator[Row]:
    """Compare for how long two HAProxy processes send requests to the same dead node."""
    groups = cluster.APPLICATION + cluster.FRONT
    groups += cluster.balancer("haproxy", "haproxy", 80, 'group = "app", port = 8000')
    with field_lab(
        "lbbench", custom_groups=groups, systemd=True, interval=interval_ms * MILLISECOND
    ) as lab:
        spans = [cut_once(lab) for _ in range(runs)]
    ours, theirs = map(median, zip(*spans, strict=True))
    assert theirs, "no request was sent to the node that lost power"
    yield "haproxy: power cut, s (default checks)", ours, theirs, lambda ratio: ratio <= 0.2


def cut_once(lab: Lab) -> list[float]:
    """Return the seconds for which requests are affected with hamgr, and with default checks."""
    lab.heal()
    (front,) = active_nodes(lab, "front")
    victim = next(node for node in reversed(cluster.NODES) if node != front)
    cluster.wait_pool(lab, front, "haproxy", *cluster.NODES)
    backends = [f"{address(node, 1)}:8000" for node in cluster.NODES]
    with hand_written("haproxy", "0.0.0.0:90", backends, lab.nodes[front].joined):
        time.sleep(2)
        with cluster.load(lab, "/", 80, 90, per_second=30) as results:
            time.sleep(2)
            cut = lab.crash(victim) / SECOND
            time.sleep(AFTER_CUT_S)
    return [_affected_s(results, f"{VIP}:{port}", cut) for port in (80, 90)]


def _affected_s(results: list[client.Result], target: str, cut: float) -> float:
    """Return the time from the cut until the last request was sent that failed or was slow."""
    sent = (
        each.began
        for each in results
        if each.target == target and (each.error or each.ended - each.began > SLOW_S)
    )
    return max([cut, *sent]) - cut


@click.command()
@click.option("--runs", default=0, help="Repetitions of each measurement. 0 means 3.")
@click.option("--only", type=click.Choice(["response-time", "throughput", "power-cut"]))
@click.option("--interval-ms", default=100, show_default=True, help="The heartbeat interval.")
@click.option("--json", "file", type=Path, default="build/balancer-bench.json", show_default=True)
def main(runs: int, only: str | None, interval_ms: int, file: Path) -> None:
    """Measure the load balancer drivers. The exit status is 1 if a target is missed."""
    runs = runs or 3
    parts = {
        "response-time": [response_time(proxy, runs) for proxy in PROXIES],
        "throughput": [throughput(proxy, runs) for proxy in PROXIES],
        "power-cut": [power_cut(runs, interval_ms)],
    }
    rows = (row for name in parts if only in (None, name) for part in parts[name] for row in part)
    click.echo(f"{'COMPARISON (REFERENCE)':<44}{'HAMGR':>10}{'REFERENCE':>11}{'RATIO':>7}  TARGET")
    results = []
    for name, ours, theirs, is_met in rows:
        ratio = ours / theirs
        outcome = "met" if is_met(ratio) else "MISSED"
        click.echo(f"{name:<44}{ours:>10.2f}{theirs:>11.2f}{ratio:>7.2f}  {outcome}")
        results.append({"name": name, "hamgr": ours, "reference": theirs, "met": is_met(ratio)})
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"runs": runs, "results": results}, indent=2))
    raise SystemExit(0 if all(result["met"] for result in results) else 1)


if __name__ == "__main__":
    main()
