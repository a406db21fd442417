"""Odoo from Debian unstable. Its package has no compiled code, and runs on Debian 12 too."""

import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.integration.install import images
from tests.integration.postgresql import application_cache as cache
from tests.lab.netns import run

PACKAGE = "odoo-19"
PATHS = ("/usr/bin/odoo", "/usr/lib/python3/dist-packages/odoo")
_LIBRARIES = """
asn1crypto babel bs4 cbor2 chardet cryptography dateutil docutils freezegun geoip2 gevent greenlet
idna jinja2 libsass lxml magic markupsafe num2words openpyxl openssl passlib pil polib psutil
psycopg2 pypdf qrcode reportlab requests rjsmin stdnum tz urllib3 vobject werkzeug xlrd xlsxwriter
xlwt zeep
"""
DEPENDENCIES = (
    *("libjs-jquery", "libjs-jquery-form", "libjs-underscore", "fonts-font-awesome"),
    *(f"python3-{name}" for name in _LIBRARIES.split()),
)
"""What the package needs, with the names of Debian 12."""


def root() -> Path:
    """Return the directory with the package's files, after unpacking it. Raises LabError."""
    cached = cache.locate("odoo", PACKAGE.encode())
    step = (cached.environment, "unpacking Odoo", partial(_unpack, cached.environment))
    cache.complete(cached, [step], lambda text: None)
    return cached.environment


def _unpack(target: Path) -> None:
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        images.private_apt(Path(scratch), "sid", "download", PACKAGE)
        # The translations are two thirds of the package.
        unpack = "mkdir root; dpkg-deb --fsys-tarfile *.deb | tar -x -C root --exclude='*.po'"
        run(*cache.READABLE, "env", "-C", scratch, "bash", "-eo", "pipefail", "-c", unpack)
        # The nodes cannot write there, and would compile each module at each start.
        compile_all = (sys.executable, "-m", "compileall", "-qq", "-x", r"/(tests|l10n_\w+)/")
        run(*cache.READABLE, *compile_all, f"{scratch}/root{PATHS[1]}")
        Path(scratch, "root").rename(target)
