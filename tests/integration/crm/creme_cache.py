"""Creme's programs."""

from functools import partial
from pathlib import Path

from tests.integration.postgresql import application_cache as cache
from tests.integration.postgresql.application_cache import HANDWRITTEN, Installation

REQUIREMENTS = HANDWRITTEN / "creme/requirements.txt"
PREFIX = Path("/opt/creme")
USER = PASSWORD = "root"
"""The account that `creme_populate` creates."""


def installation() -> Installation:
    """Return the cached files, after building them if they are missing. Raises LabError."""
    cached = cache.locate("creme", REQUIREMENTS.read_bytes())
    install = partial(cache.install, cached, REQUIREMENTS, PREFIX)
    cache.complete(cached, [(cached.environment, "installing", install)], lambda text: None)
    return cached
