"""Follows docs/how-to/leave.md."""

import re
import tomllib
from pathlib import Path

from tests.integration.app.harness import INSTALL_S
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import STORAGE, Node, wait_for

_GUIDE = Path(__file__).parents[3] / "docs/how-to/leave.md"


def leave(node: Node) -> None:
    """Export the only application, switch all nodes off, and serve it without hamgr.

    A fresh machine takes the name and the address of `node`. The site needs a second machine.
    """
    on_node, on_server = re.findall(r"```sh\n(.*?)```", _GUIDE.read_text(), re.S)
    [table] = tomllib.loads(node.run("hamgr config show"))["app"].values()
    node.run(on_node, INSTALL_S)
    node.run(f"rm -rf {STORAGE}/export; cp -a /srv/export {STORAGE}/export")
    site = node.site
    site.power_off([each for each in site.nodes if each.is_on])
    site.discard(node)
    server = site.add(node.number, {})
    PRODUCTS[Path(table["profile"]).stem].install_software(server)
    server.run(f"test ! -e /opt/hamgr; cp -a {STORAGE}/export /srv/export")
    server.run("systemctl start mariadb || systemctl start postgresql; systemctl start cron")
    server.run(on_server, INSTALL_S)
    status = "curl -sko /dev/null -w '%{http_code}' https://127.0.0.1/"
    wait_for(lambda: "200" <= server.attempt(status).stdout < "500", "the ordinary server")
