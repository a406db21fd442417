"""A real browser sends POST requests while HAProxy is replaced again and again."""

import json
import os
import signal
import subprocess
import threading
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.secrets import AppSecrets
from hamgr.drivers.balancer.proxy import wait_until
from tests.integration.balancers import queue_site as queue
from tests.integration.balancers.support import NODES, process
from tests.support.named_application import HOST, application

REQUESTS_PER_PROCESS = 12
RESPONSE_S = 0.02
"""The server's delay, which keeps a request running on the connection at most times."""
PATIENCE_S = 120


class Browser(StrEnum):
    CHROMIUM = auto()
    FIREFOX = auto()


class Senders(StrEnum):
    LOOPS = auto()
    """Four loops, each of which waits for its response."""
    TIMER = auto()
    """A request every 10 ms, whether or not the earlier ones have been answered."""


_PAGE = """<!DOCTYPE html><script>
const query = new URLSearchParams(location.search);
const state = {sent: 0, pending: 0, failed: [], stopped: false};
state.protocol = performance.getEntriesByType("navigation")[0].nextHopProtocol;
async function send() {
  const path = `/post/${state.sent++}`;
  state.pending++;
  try {
    const response = await fetch(path, {method: "POST", body: path});
    if (await response.text() !== path) state.failed.push(path);
  } catch {
    state.failed.push(path);
  }
  state.pending--;
}
async function loop() {
  while (!state.stopped) await send();
}
async function report() {
  const response = await fetch(query.get("report"), {method: "POST", body: JSON.stringify(state)});
  state.stopped = await response.json();
  setTimeout(report, 250);
}
// The limit keeps a slow machine from collecting requests without end.
if (query.get("senders") === "timer")
  setInterval(() => state.stopped || state.pending > 50 || send(), 10);
else
  for (let count = 0; count < 4; count++) loop();
report();
</script>"""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    protocol: str
    reloads: int
    reloads_with_failure: int
    seconds: float
    sent: int
    failed: int
    failed_but_run: int
    """Failed requests that have nevertheless reached the server."""
    run_twice: int


class _Application(queue.Application):
    """Serves the page, and takes its reports on a connection that bypasses the proxy."""

    def __init__(self, stack: ExitStack) -> None:
        self.report: dict[str, Any] = {"failed": [], "stopped": False}
        self.stop = threading.Event()
        super().__init__(stack)
        # Firefox's `forceResolve` also replaces addresses, so that it reaches no other server.
        handler = self.servers[NODES["n1"]].RequestHandlerClass
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        stack.callback(server.shutdown)
        self.report_url = f"http://127.0.0.1:{server.server_port}/report"

    def _serve(self, request: BaseHTTPRequestHandler) -> None:
        body = request.rfile.read(int(request.headers.get("Content-Length", 0)))
        if request.path == "/report":
            self.report = json.loads(body)
            body = json.dumps(self.stop.is_set()).encode()
        elif request.path.startswith("/post/"):
            self.paths.append(request.path)
            time.sleep(RESPONSE_S)
        else:
            body = _PAGE.encode()
        request.send_response(200)
        request.send_header("Content-Type", "text/html")
        request.send_header("Content-Length", str(len(body)))
        request.send_header("Access-Control-Allow-Origin", "*")
        request.end_headers()
        request.wfile.write(body)


def _wait(condition: Callable[[], bool], what: str) -> None:
    assert wait_until(condition, PATIENCE_S), f"not within {PATIENCE_S} s: {what}"


def _number(path: str) -> int:
    return int(Path(path).name)


def _command(browser: Browser, profile: Path, authority: str) -> list[str]:
    if browser is Browser.CHROMIUM:
        return [
            *("chromium", "--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server"),
            f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.*",
            *("--ignore-certificate-errors", f"--user-data-dir={profile}"),
        ]
    preferences = {"network.dns.forceResolve": "127.0.0.1", "network.proxy.type": 0}
    lines = (f'user_pref("{key}", {json.dumps(value)});\n' for key, value in preferences.items())
    (profile / "user.js").write_text("".join(lines))
    trust = ["certutil", "-A", "-d", f"sql:{profile}", "-n", "site", "-t", "C,,", "-a"]
    subprocess.run(trust, input=authority, text=True, check=True)
    return ["firefox-esr", "--headless", "--no-remote", "--profile", str(profile)]


@contextmanager
def _browsing(browser: Browser, profile: Path, authority: str, url: str) -> Iterator[None]:
    profile.mkdir()
    argv = [*_command(browser, profile, authority), url]
    with ExitStack() as stack:
        # Chromium creates a socket in TMPDIR. Below `profile`, its path would exceed 108 bytes.
        temporary = stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        environment = os.environ | {"HOME": str(profile), "TMPDIR": temporary}
        child = stack.enter_context(subprocess.Popen(argv, env=environment, process_group=0))
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)


def _replace_process(stack: ExitStack, proxy: queue.Proxy) -> None:
    haproxy, former = proxy.haproxy, proxy.process
    haproxy.set_closing(True)
    argv = haproxy.command("-f", haproxy.config_file, "-x", haproxy.directory / "api.sock")
    proxy.process = stack.enter_context(process([*argv, "-sf", str(former.pid)]))
    former.wait(PATIENCE_S)


def measure(
    directory: Path,
    browser: Browser,
    senders: Senders,
    *,
    http2: bool,
    reloads: int,
    until_failure: bool = False,
) -> Outcome:
    """Replace the proxy `reloads` times, or with `until_failure` until a request has failed."""
    secrets = with_certificate(application(), AppSecrets(), renew=False)
    (certificate := directory / "site.pem").write_text(secrets.certificate)
    with ExitStack() as stack:
        app = _Application(stack)
        # Without the queue and TLS to the servers, the browser gets most of the CPU.
        proxy = queue.Proxy(
            app,
            cert_file=str(certificate),
            http2=http2,
            max_requests=0,
            routes=[],
            peer_cert_file="",
            measure_requests=False,
        )
        text = proxy.haproxy.config_file.read_text()
        # Loading the public CAs for the unused HTTP client would take most of a reload's time.
        text = text.replace("global\n", "global\n    httpclient.ssl.verify none\n", 1)
        proxy.haproxy.config_file.write_text(text)
        _replace_process(stack, proxy)

        def wait_for_requests() -> None:
            goal = len(app.paths) + REQUESTS_PER_PROCESS
            _wait(lambda: len(app.paths) >= goal, "requests")

        url = f"https://{HOST}:{proxy.port}/?senders={senders}&report={app.report_url}"
        stack.enter_context(_browsing(browser, directory / "profile", secrets.authority, url))
        wait_for_requests()
        began = time.monotonic()
        last_numbers: list[int] = []
        while len(last_numbers) < reloads:
            if until_failure and app.report["failed"]:
                break
            _replace_process(stack, proxy)
            wait_for_requests()
            last_numbers.append(max(map(_number, app.paths[-REQUESTS_PER_PROCESS:])))
        seconds = time.monotonic() - began
        app.stop.set()
        _wait(lambda: app.report["stopped"] and not app.report["pending"], "the last response")
        runs = Counter(app.paths)
        failed = app.report["failed"]
        return Outcome(
            protocol=app.report["protocol"],
            reloads=len(last_numbers),
            reloads_with_failure=len({bisect(last_numbers, _number(each)) for each in failed}),
            seconds=round(seconds, 1),
            sent=app.report["sent"],
            failed=len(failed),
            failed_but_run=sum(path in runs for path in failed),
            run_twice=sum(count > 1 for count in runs.values()),
        )
