"""Creme's programs, static files and initialized database."""

from functools import partial
from pathlib import Path

from tests.integration.install.images import ROOT
from tests.integration.postgresql import application_cache as cache
from tests.integration.postgresql.application_cache import Installation
from tests.lab.netns import run

FILES = ROOT / "etc/examples/creme"
PREFIX = Path("/opt/creme")
USER = PASSWORD = "root"
"""The account that `creme_populate` creates."""


def installation() -> Installation:
    """Return the cached files, after building those that are missing. Raises LabError."""
    requirements, settings = FILES / "requirements.txt", FILES / "creme_settings.py"
    cached = cache.locate("creme", requirements.read_bytes() + settings.read_bytes())
    steps: list[cache.Step] = [
        (cached.environment, "installing", partial(cache.install, cached, requirements, PREFIX)),
        (cached.dump, "initializing the database", partial(_initialize, cached)),
    ]
    cache.complete(cached, steps, lambda text: None)
    return cached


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
