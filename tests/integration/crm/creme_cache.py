"""Creme's programs, static files and initialized database."""

from functools import partial
from pathlib import Path

from tests.integration.install.nodes import Node
from tests.integration.postgresql import application_cache as cache
from tests.integration.postgresql.application_cache import HANDWRITTEN, Installation
from tests.lab.netns import run

FILES = HANDWRITTEN / "creme"
PREFIX = Path("/opt/creme")
USER = PASSWORD = "root"
"""The account that `creme_populate` creates."""


def installation(*, database: bool = True) -> Installation:
    """Return the cached files, after building those that are missing. Raises LabError."""
    requirements = FILES / "requirements.txt"
    cached = cache.locate("creme", requirements.read_bytes())
    steps: list[cache.Step] = [
        (cached.environment, "installing", partial(cache.install, cached, requirements, PREFIX)),
    ]
    if database:
        steps.append((cached.dump, "initializing the database", partial(_initialize, cached)))
    cache.complete(cached, steps, lambda text: None)
    return cached


def configure(node: Node, secret: str) -> None:
    """Install the hand-written units and settings, with one value for all of their secrets."""
    node.run("systemctl disable --now pgbouncer redis-server; useradd --system --uid 880 creme")
    for pattern, directory in (("*.service", "/etc/systemd/system"), ("*.py", "/etc/creme")):
        for file in FILES.glob(pattern):
            node.write(f"{directory}/{file.name}", file.read_text())
    names = ("PGPASSWORD", "CREME_QUEUE_PASSWORD", "CREME_SECRET_KEY")
    environment = "PYTHONPATH=/etc/creme\nDJANGO_SETTINGS_MODULE=creme_settings\n"
    environment += "".join(f"{name}={secret}\n" for name in names)
    node.write("/etc/creme/environment", environment, 0o600)
    node.write("/etc/creme/pooler-password", f"{secret}\n", 0o600)
    node.write("/etc/creme/queue.conf", f"requirepass {secret}\n", 0o600)


def _initialize(cached: Installation) -> None:
    with cache.dumped_database(cached) as sockets:
        variables = (
            *(f"PYTHONPATH={FILES}", "DJANGO_SETTINGS_MODULE=creme_settings"),
            *("CREME_SECRET_KEY=unused", "CREME_QUEUE_PASSWORD=unused"),
            *(f"PGHOST={sockets}", "PGPORT=5432", "PYTHONDONTWRITEBYTECODE=1"),
        )
        # Creme would contact the address of the example's queue on this machine's network.
        creme = ("unshare", "--net", "env", *variables, *cache.script(cached, "creme"))
        for command in ("generatemedia", "migrate", "creme_populate"):
            run(*cache.READABLE, *creme, command)
