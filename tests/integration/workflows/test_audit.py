"""`make audit` with the real pip-audit and a stand-in for the advisory service."""

import json
import os
import re
import runpy
import socket
import subprocess
import threading
import tomllib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[3]
PINS = {
    canonicalize_name(name): version
    for name, version in re.findall(
        r"^([\w.-]+)==([^;\n]+)$", (ROOT / "constraints.txt").read_text(), re.M
    )
}
"""The pins that hold for every Python. The package bundles one version of a library for all."""
ADVISORY = "TEST-2026-1"


class Handler(BaseHTTPRequestHandler):
    """Answers OSV's `POST /v1/query`."""

    def do_POST(self) -> None:
        query = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        release = (query["package"]["name"], query["version"])
        self.server.asked.add(release)
        advisory = {"id": ADVISORY, "affected": [{"package": query["package"]}]}
        reply = {"vulns": [advisory]} if release in self.server.vulnerable else {}
        self.send_response(503 if release in self.server.failing else 200)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def service() -> Iterator[HTTPServer]:
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.asked, server.failing, server.vulnerable = set(), set(), {("jinja2", "2.10")}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def audit(port: int) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["make", "-C", ROOT, "audit", f"OSV_URL=http://127.0.0.1:{port}/v1/query"],
        env=os.environ | {"no_proxy": f"127.0.0.1,{os.environ.get('no_proxy', '')}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def assert_not_audited(result: subprocess.CompletedProcess[str]) -> None:
    assert result.returncode and "NOT AUDITED" in result.stdout, result.stdout


def test_audit_passes_after_asking_about_every_pin(service: HTTPServer) -> None:
    result = audit(service.server_port)
    assert result.returncode == 0, result.stdout
    assert set(PINS.items()) <= service.asked


def test_audit_fails_for_a_vulnerable_pin(service: HTTPServer) -> None:
    service.vulnerable.add(("cryptography", PINS["cryptography"]))
    result = audit(service.server_port)
    assert result.returncode and re.search(f"cryptography.*{ADVISORY}", result.stdout)


def test_audit_fails_if_the_service_is_unreachable() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert_not_audited(audit(unused.getsockname()[1]))


def test_audit_fails_if_one_query_fails(service: HTTPServer) -> None:
    service.failing.add(("cryptography", PINS["cryptography"]))
    assert_not_audited(audit(service.server_port))


def test_audit_fails_if_the_service_knows_no_advisories(service: HTTPServer) -> None:
    service.vulnerable.clear()
    assert_not_audited(audit(service.server_port))


def with_dependencies(requirement: Requirement) -> Iterator[str]:
    """Yield the name of an installed library, and of all that it needs."""
    yield canonicalize_name(requirement.name)
    environments = [{"extra": extra} for extra in ("", *requirement.extras)]
    for needed in map(Requirement, requires(requirement.name) or ()):
        if not needed.marker or any(map(needed.marker.evaluate, environments)):
            yield from with_dependencies(needed)


@pytest.mark.affected
def test_every_bundled_library_is_pinned_and_so_audited() -> None:
    split = runpy.run_path(str(ROOT / "packaging/libraries.py"))["split"]
    _, bundled = split(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"])
    names = {name for line in bundled for name in with_dependencies(Requirement(line))}
    assert "cffi" in names, "the indirect dependencies are missing"
    assert names - set(PINS) == set()
