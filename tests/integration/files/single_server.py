"""The small application with one active server and a cache, beside another one of a cluster."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

from tests.integration.app.harness import INSTALL_S, App, AppCluster
from tests.integration.app.products import Notes
from tests.integration.install.nodes import Node

CACHE = "/srv/hamgr/solo/uploads/cache"
BROKEN_CODE = "/etc/broken-solo"


class SingleServerNotes(Notes):
    """Its code breaks independently of the other application's."""

    profile = "./solo.toml"
    options = "--set first_port=7520 --set https_port=8444 --set http_port=0"
    single_server = True

    def install_software(self, node: Node) -> None:
        code = (self._FILES / "notes.py").read_text().replace("/etc/broken-code", BROKEN_CODE)
        node.write("/usr/local/bin/solo", code, 0o755)
        profile = (self._FILES / "notes.toml").read_text().replace("bin/notes", "bin/solo")
        keys = 'single_server = true\ncache.pages.path = "uploads/cache"\n'
        node.write("solo.toml", keys + profile)


@contextmanager
def installed(cluster: AppCluster) -> Iterator[App]:
    """Yield the application `solo`, and remove it afterwards."""
    app = App(cluster, SingleServerNotes(), "solo", "10.0.0.101", port=8444)
    cluster.site.each(app.product.install_software)
    app.install()
    try:
        yield app
    finally:
        cluster.site.heal()
        cluster.site.nodes[0].run("hamgr app remove solo --yes", INSTALL_S)


def answering(app: App) -> Node:
    """Return the node that answers a request. Raises OSError."""
    return app.cluster.site[json.loads(app.browser().request(app.product.probe()))["node"]]
