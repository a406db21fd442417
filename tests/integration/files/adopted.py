"""The small application with backups, adopted from a single server that has many files."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.integration.app.adoption import Adoption
from tests.integration.app.harness import INSTALL_S, App, formed_cluster
from tests.integration.app.products import Notes
from tests.integration.app.single_servers import PASSWORD, SingleNotes
from tests.integration.install.nodes import STORAGE

REPOSITORY = STORAGE / "backups"
MOUNT = "/srv/hamgr/crm"
BRICK = "/var/lib/hamgr-files/srv-hamgr-crm/brick"
UPLOADS = f"{MOUNT}/uploads"
BRICK_UPLOADS = f"{BRICK}/uploads"
OLD_FILES = {f"old/{number % 20}/{number}": b"%07d\n" % number * 500 for number in range(2000)}
"""The contents of the single server's files, by their paths below the uploads."""


@contextmanager
def notes(volumes: Mapping[str, int] | None = None) -> Iterator[App]:
    """Yield the application. A kept site that has it already is used as it is."""
    with formed_cluster(Notes(), volumes=volumes) as cluster:
        cluster.app.password = PASSWORD
        if not cluster.site.nodes[0].file(BRICK_UPLOADS).exists():
            adopt(cluster.app)
        yield cluster.app


def single_server(app: App, files: Mapping[str, bytes]) -> Adoption:
    """Start the old installation with these uploads, and create the directory for backups."""
    node = app.cluster.site.nodes[0]
    old = SingleNotes()
    adoption = Adoption(app, old)
    adoption.start_single_server()
    for name, content in files.items():
        file = node.file(old.files) / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    node.run(f"chown -R www-data: {old.files}; mkdir -p {REPOSITORY}")
    node.flush()
    return adoption


def adopt(app: App) -> None:
    """Adopt a single server that has OLD_FILES."""
    node = app.cluster.site.nodes[0]
    adoption = single_server(app, OLD_FILES)
    with adoption.judged():
        output = node.run(adoption.command(f"--backup {REPOSITORY}"), INSTALL_S)
        print(output)  # noqa: T201 - pytest shows this only for a failed test
