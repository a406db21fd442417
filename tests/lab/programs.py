"""Runs modules of the checkout as programs."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def module_command(module: str) -> list[str]:
    """Return the command that runs a module from any directory and with any environment.

    The package `tests` is not installed, so the command names the checkout.
    """
    return ["/usr/bin/env", f"PYTHONPATH={ROOT}", sys.executable, "-P", "-m", module]
