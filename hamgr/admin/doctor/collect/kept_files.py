"""Finds the files that restores and repairs have set aside. The drivers report kept databases."""

from hamgr import programs
from hamgr.config.schema import Config
from hamgr.drivers.replicated_directory.volume import DATA

_LIMIT_S = 10.0
_REPLACED = 'for each in "$0"/.hamgr-restore-*/old; do [ ! -d "$each" ] || dirname "$each"; done'


def kept_files(config: Config) -> tuple[str, ...]:
    """Return the directories on this node that only an operator deletes. Raises OSError."""
    found = [str(each) for each in DATA.glob("*/outdated-*")]
    for app in config.applications.values():
        # Use another process, because a shared file system can hang.
        result = programs.attempt(("sh", "-c", _REPLACED, app.files), limit_s=_LIMIT_S)
        if not result.ok:
            raise OSError(f"{app.files} does not answer")
        # The application can choose these names, so they must not control the terminal.
        lines = filter(str.isprintable, result.stdout.splitlines())
        found += [each for each in lines if each.startswith(f"{app.files}/")]
    return tuple(sorted(found))
