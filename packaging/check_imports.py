"""Import the modules of the package. Run this with /usr/lib/hamgr/current/bin/python3.

With --compiled, only the compiled modules are imported.
"""

import pkgutil
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import hamgr

MODULES = Path(hamgr.__file__).parents[1]
LOADED_ON_DEMAND = ("apprise.cli", "boto3", "datadog", "ecs_logging", "googleapiclient.discovery")

# Most libraries fall back to slower code if a compiled module is missing, so each is imported.
for name in {str(file.relative_to(MODULES)).partition(".")[0] for file in MODULES.rglob("*.so")}:
    origin = import_module(name.replace("/", ".")).__spec__.origin
    if not origin.endswith(tuple(EXTENSION_SUFFIXES)):
        sys.exit(f"the package has not compiled {name} for Python {sys.version}")
if sys.argv[1:] != ["--compiled"]:
    own = (module.name for module in pkgutil.walk_packages(hamgr.__path__, "hamgr."))
    for name in (*own, *LOADED_ON_DEMAND, "systemd.journal"):
        import_module(name)
