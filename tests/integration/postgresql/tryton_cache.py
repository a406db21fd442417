"""Tryton's programs, web client and initialized database.

Run as a program, this module fills the cache.
"""

import shutil
from functools import partial
from pathlib import Path

import click

from tests.integration.install.images import ROOT
from tests.integration.postgresql import application_cache as cache
from tests.integration.postgresql import tryton
from tests.integration.postgresql.application_cache import Installation
from tests.lab.lab import Progress
from tests.lab.netns import run

FILES = ROOT / "etc/examples/tryton"
REQUIREMENTS = FILES / "requirements.txt"
PREFIX = Path("/opt/tryton")
"""Where tryton.service expects the virtual environment."""
WEB_CLIENT = "tryton-sao@8.0"


def installation(
    progress: Progress = lambda text: None, *, web_client: bool = False
) -> Installation:
    """Return the cached files, after building those that are missing. Raises LabError.

    The administrator has `tryton.PASSWORD`. The web client needs npm.
    """
    cached = cache.locate("tryton", REQUIREMENTS.read_bytes() + tryton.PASSWORD.encode())
    install = partial(cache.install, cached, REQUIREMENTS, PREFIX)
    initialize, web = partial(_initialize, cached), cached.environment / "web"
    steps: list[cache.Step] = [
        (cached.environment, "installing Tryton", install),
        (cached.dump, "initializing Tryton's database (only once)", initialize),
    ]
    if web_client:
        steps.append((web, "installing Tryton's web client", partial(_install_web_client, web)))
    cache.complete(cached, steps, progress)
    return cached


def _install_web_client(directory: Path) -> None:
    unfinished = directory.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    options = (f"--prefix={unfinished}", "--install-strategy=shallow", "--ignore-scripts")
    run(*cache.READABLE, "npm", "install", *options, "--no-audit", WEB_CLIENT)
    unfinished.rename(directory)


def _initialize(cached: Installation) -> None:
    with cache.dumped_database(cached) as sockets:
        (sockets / "password").write_text(tryton.PASSWORD)
        run(
            *("env", f"TRYTONPASSFILE={sockets}/password"),
            f"TRYTOND_DATABASE__URI=postgresql://postgres@/?host={sockets}",
            *(*cache.script(cached, "trytond-admin"), "-d", tryton.DATABASE),
            *("-u", "sale_opportunity", "--activate-dependencies", "--password"),
            "--email=admin@example.com",
        )


if __name__ == "__main__":
    installation(lambda text: click.echo(f"setup: {text}"))
