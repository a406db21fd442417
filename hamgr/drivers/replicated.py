"""Keeps the former import path of `hamgr.databases.runtime` for third-party drivers."""

import sys
from importlib import import_module

for _name in ("driver", "worker"):
    _module = import_module(f"hamgr.databases.runtime.{_name}")
    globals()[_name] = sys.modules[f"{__name__}.{_name}"] = _module
