"""Import submodules of a package without running the package's `__init__.py`."""

import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec


def defer_package_init(name: str) -> None:
    """Register a top-level package, but run its `__init__.py` only when a name from it is used.

    This suits a package whose `__init__.py` only re-exports names. Code that needs those names,
    such as a third-party driver, still gets them (PEP 562). importlib's LazyLoader does not help,
    because importing a submodule triggers it.

    Does nothing if the package is already imported or is not installed.
    """
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or (loader := spec.loader) is None:
        return
    package = module_from_spec(spec)

    def missing_attribute(attribute: str) -> object:
        if find_spec(f"{name}.{attribute}") is not None:
            return import_module(f"{name}.{attribute}")
        del vars(package)["__getattr__"]
        loader.exec_module(package)
        return getattr(package, attribute)

    vars(package)["__getattr__"] = missing_attribute
    sys.modules[name] = package
