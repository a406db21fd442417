"""The CRM tutorial works as printed. Unlike elsewhere, Tryton initializes its database itself."""

import json
import re
import shutil

import pytest

from tests.integration.app.harness import INSTALL_S, TIMING, nodes_for
from tests.integration.app.products import Notes
from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster
from tests.integration.install.nodes import REPOSITORY, Site
from tests.integration.postgresql import tryton_cache

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


class Reader:
    """Runs the commands, and does what the text between them asks for."""

    def __init__(self, site: Site) -> None:
        self.site, self.cluster = site, Cluster(site)
        self.password, self.outputs = "", dict[str, str]()

    def follow(self, command: guide.Command) -> None:
        text = command.text.replace("PASSWORD", self.password)
        nodes = [self.site[name] for name in command.nodes]
        if text == "hamgr status":
            self.site.heal()
            self.cluster.wait_healthy()
        elif "poweroff" in text:  # In a container, it would still close connections in order.
            assert nodes[0].has_address(VIP)
            nodes[0].power_off()
            return
        elif "npm" in text:  # The nodes reach no registry.
            text = "mkdir -p /opt/tryton/web/node_modules/tryton-sao; sync -f /opt"
        elif text.startswith("hamgr init"):
            text += f" --timing {TIMING}"
        run = self.site.each(lambda node: node.run(text, INSTALL_S), nodes)
        self.outputs[text] = run[0]
        print(f"$ {text}\n{run[0]}")  # noqa: T201 - pytest shows this only for a failed test
        if text.startswith("hamgr app install"):
            self.password = re.findall(r"password (\S+)", run[0])[0]


def test_tutorial_leads_to_a_crm_that_survives_a_power_cut() -> None:
    wheels = tryton_cache.installation(database=False).wheels
    # The nodes reach no mirror or index, so they have the Debian packages already.
    with nodes_for(Notes()) as site:  # Unlike Tryton(), this provides no programs.
        shutil.copytree(wheels, site.repository / "wheels")
        for node in site.nodes:
            node.write("/etc/pip.conf", f"[global]\nno-index=yes\nfind-links={REPOSITORY}/wheels\n")
        site.each(lambda node: node.run("apt-get update -qq; apt-get download hamgr"))
        reader = Reader(site)
        try:
            for command in guide.commands("../tutorial/crm.md"):
                reader.follow(command)
        except Exception as error:
            error.add_note(reader.cluster.journals())
            raise
        (found,) = (output for text, output in reader.outputs.items() if "search_read" in text)
        assert [party["name"] for party in json.loads(found)["result"]] == ["Acme"]
        site["n1"].run("hamgr app run -- psql -c 'TABLE sale_opportunity'")
