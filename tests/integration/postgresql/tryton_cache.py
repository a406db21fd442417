"""Tryton's programs, web client and initialized database."""

import shutil
from functools import partial
from pathlib import Path

from tests.integration.postgresql import application_cache as cache
from tests.integration.postgresql import tryton
from tests.integration.postgresql.application_cache import HANDWRITTEN, Installation
from tests.lab.lab import Progress
from tests.lab.netns import run

FILES = HANDWRITTEN / "tryton"
REQUIREMENTS = FILES / "requirements.txt"
PREFIX = Path("/opt/tryton")
"""Where the profile expects the virtual environment."""
WEB_CLIENT = "tryton-sao@8.0"
_WEB_ROOT = "node_modules/tryton-sao"


def installation(
    progress: Progress = lambda text: None, *, database: bool = True, web_client: bool = False
) -> Installation:
    """Return the cached files, after building those that are missing. Raises LabError.

    The administrator has `tryton.PASSWORD`. The web client needs npm.
    """
    cached = cache.locate("tryton", REQUIREMENTS.read_bytes() + tryton.PASSWORD.encode())
    install = partial(cache.install, cached, REQUIREMENTS, PREFIX)
    initialize, web = partial(_initialize, cached), cached.environment / "web"
    steps: list[cache.Step] = [(cached.environment, "installing Tryton", install)]
    if database:
        steps.append((cached.dump, "initializing Tryton's database (only once)", initialize))
    if web_client:
        page = web / _WEB_ROOT / "index.html"
        steps.append((page, "installing Tryton's web client", partial(_install_web_client, web)))
    cache.complete(cached, steps, progress)
    # The profile requires the directory, but only a browser needs its files.
    run(*cache.READABLE, "mkdir", "-p", str(web / _WEB_ROOT))
    ported = cache.for_nodes(cached, REQUIREMENTS, PREFIX)
    if ported != cached:
        run("cp", "--archive", "--update", str(web), str(ported.environment))
    return ported


def _install_web_client(directory: Path) -> None:
    unfinished = directory.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    options = (f"--prefix={unfinished}", "--install-strategy=shallow", "--ignore-scripts")
    run(*cache.READABLE, "npm", "install", *options, "--no-audit", WEB_CLIENT)
    shutil.rmtree(directory, ignore_errors=True)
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
