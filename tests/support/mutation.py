"""Puts a deliberate bug into a copy of a module."""

import inspect
from types import ModuleType


def mutated(module: ModuleType, old: str = "", new: str = "") -> ModuleType:
    """Return a copy in which `new` replaces the only occurrence of `old`."""
    source = inspect.getsource(module)
    assert not old or source.count(old) == 1, "the mutant no longer fits the code"
    copy = ModuleType(module.__name__)
    exec(source.replace(old, new), vars(copy))
    return copy
