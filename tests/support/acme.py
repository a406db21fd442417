"""Runs the ACME server pebble, with a DNS server that resolves every name to one address."""

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from hamgr.adapters import certificates
from tests.integration.balancers.support import free_port
from tests.integration.field.support import wait_until


@dataclass(frozen=True)
class Pebble:
    url: str
    ca_file: Path
    """Verifies `url`."""
    root: str
    """Verifies the certificates that it issues."""
    resolver: str
    dns_api: str


@contextmanager
def running_pebble(
    directory: Path,
    http_port: int,
    lifetime_s: int,
    address: str = "127.0.0.1",
    site: str = "127.0.0.1",
    prefix: Sequence[str] = (),
) -> Iterator[Pebble]:
    """Listen on `address`, and send challenges to `site`. `prefix` precedes each command."""
    listen, management, resolver, dns_api = (f"{address}:{free_port()}" for _ in range(4))
    authority = certificates.authority(certificates.new_key())
    ca_file, identity = directory / "pebble-ca.pem", directory / "pebble.pem"
    ca_file.write_text(authority.certificate)
    identity.write_text(certificates.issue(authority, "pebble", [address]).combined)
    settings = {
        "listenAddress": listen,
        "managementListenAddress": management,
        "certificate": str(identity),
        "privateKey": str(identity),
        "httpPort": http_port,
        "certificateValidityPeriod": lifetime_s,
    }
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
    dns = ["pebble-challtestsrv", "-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    dns += [f"-dns01={resolver}", f"-management={dns_api}", f"-defaultIPv4={site}"]
    server = ["pebble", f"-config={directory}/pebble.json", f"-dnsserver={resolver}"]
    steady = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}

    def fetch(url: str) -> str:
        argv = [*prefix, "curl", "-sk", "--noproxy", "*", url]
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    with ExitStack() as stack:
        for argv in (dns, server):
            child = stack.enter_context(subprocess.Popen([*prefix, *argv], env=os.environ | steady))
            stack.callback(child.kill)
        url, root = f"https://{listen}/dir", f"https://{management}/roots/0"
        wait_until(lambda: all(map(fetch, (url, root, f"http://{dns_api}"))), "pebble")
        yield Pebble(url, ca_file, fetch(root), resolver, dns_api)
