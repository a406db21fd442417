"""Further versions of the small application, and the commands that change between them."""

import re
import tomllib

from tests.integration.app.harness import App
from tests.integration.app.users import Staff
from tests.integration.install.nodes import Node

UPGRADE_S = 1500


def program(node: Node) -> str:
    table = tomllib.loads(node.run("hamgr config show --applied"))["app"]["crm"]
    return str(table.get("settings", {}).get("program", "/usr/local/bin/notes"))


class Versions:
    """The present version, and a next one that all nodes have in /opt/notes."""

    def __init__(self, app: App, *, migrates: bool = True, defect: str = "") -> None:
        self._site, self.program = app.cluster.site, program(app.cluster.site.nodes[0])
        self.old = self._site.nodes[0].run(f"{self.program} version").strip()
        major, minor = map(int, self.old.split("."))
        self.new = f"{major + 1}.0" if migrates else f"{major}.{minor + 1}"
        self.new += f"-{defect}" if defect else ""
        text = self._site.nodes[0].read(self.program)
        for node in self._site.nodes:
            for each in (self.old, self.new):
                line = f'VERSION = "{each}"'
                node.write(f"/opt/notes/{each}", re.sub('VERSION = ".*"', line, text), 0o755)
            node.flush()

    @property
    def by_commands(self) -> str:
        install, revert = (f"cp /opt/notes/{each} {self.program}" for each in (self.new, self.old))
        return f"--install '{install}' --revert '{revert}'"

    @property
    def by_setting(self) -> str:
        link = f"/usr/local/bin/notes-{self.new}"  # Later tests overwrite it.
        self._site.each(lambda node: node.run(f"cp /opt/notes/{self.new} {link}; sync -f {link}"))
        return f"--set settings.program={link}"

    def assert_serving(self, version: str) -> None:
        """Require this version on the disk of each node, and in its running server."""
        path = program(self._site.nodes[0])
        for node in self._site.nodes:
            assert node.run(f"{path} version").strip() == version
            assert started(node, "-u", "hamgr-app-crm.web")[-1] == version
            assert node.processes(f"{path} serve")


def started(node: Node, *filters: str) -> list[str]:
    """Return the versions of the servers and scheduled jobs that a node has started."""
    return re.findall(r"notes (\S+) runs", node.journal(*filters))


def upgrade(node: Node, options: str, status: int = 0) -> str:
    result = node.attempt(f"hamgr app upgrade --yes {options}", UPGRADE_S)
    print(output := result.stdout + result.stderr)  # noqa: T201 - shown only for a failed test
    assert result.returncode == status
    return output


def assert_only_maintenance(staff: Staff) -> None:
    """A server with the wrong schema would answer with status 500."""
    failed = [each for each in staff.requests if each.error and "status 503" not in each.error]
    assert not failed, failed


def confirmed_downgrade(node: Node) -> str:
    """Require that --yes alone is refused, and return the command that the refusal asks for."""
    refusal = node.attempt("hamgr app downgrade --yes")
    options = re.findall("--revision [0-9]+", refusal.stderr)
    assert refusal.returncode == 1 and options, refusal
    return f"hamgr app downgrade --yes {options[0]}"
