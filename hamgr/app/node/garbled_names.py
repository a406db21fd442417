"""Finds the files that restic means by a name that is not UTF-8.

restic stores such a name exactly, but its JSON output has U+FFFD for each invalid byte.
"""

import os
import re
from collections import defaultdict
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from hamgr.drivers.replicated_directory.brick_walk import opened, path_of

GARBLED = "\N{REPLACEMENT CHARACTER}"
_INVALID_BYTE = re.compile("[\udc80-\udcff]")
_CACHED_DIRECTORIES = 32


class OriginalNames:
    """Searches the tree at `top`, without following links."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._names_in = lru_cache(_CACHED_DIRECTORIES)(self._list)

    def paths(self, path: Path) -> list[Path]:
        """Return the relative paths that restic would show as `path`. Raises OSError.

        Only the garbled parts of a result are known to exist.
        """
        if GARBLED not in str(path):
            return [path]
        found = [Path()]
        for part in path.parts:
            found = [each / name for each in found for name in self._names(each, part)]
        return found

    def _names(self, directory: Path, shown: str) -> list[str]:
        return self._names_in(directory).get(shown, []) if GARBLED in shown else [shown]

    def _list(self, directory: Path) -> dict[str, list[str]]:
        names = defaultdict(list)
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            opened(self._top, directory) as descriptor,
            os.scandir(path_of(descriptor)) as entries,
        ):
            for entry in entries:
                if GARBLED in (shown := _INVALID_BYTE.sub(GARBLED, entry.name)):
                    names[shown].append(entry.name)
        return names
