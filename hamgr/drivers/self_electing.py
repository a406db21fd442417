"""Keeps the former import path of `hamgr.databases.self_electing` for third-party drivers."""

import sys
from importlib import import_module

for _name in ("driver", "server", "settings", "worker"):
    _module = import_module(f"hamgr.databases.self_electing.{_name}")
    globals()[_name] = sys.modules[f"{__name__}.{_name}"] = _module
