"""Lists the parts of a saved configuration through which an intruder could become root again."""

import tomllib
from collections.abc import Iterator
from contextlib import suppress

from hamgr.app.drafts.lost_site import LostSite
from hamgr.app.node.data_review import printable
from hamgr.config.apps.profile import MAIN_FILE, read_profile


def carried_items(lost: LostSite) -> Iterator[str]:
    """Yield a line for each setting and file that the new nodes take over from the lost site.

    The operator reviews these lines for an intruder's changes. All settings are listed, not only
    commands, because a unit, an image, a directive or a path can also give root access. Control
    characters are escaped, so that one line cannot hide others in the terminal.
    """
    yield from map(printable, _items(lost))


def _items(lost: LostSite) -> Iterator[str]:
    app = lost.config.application(lost.saved.app)
    for path, table in lost.tables([*app.nodes]).items():
        own = {key: value for key, value in table.items() if key != "nodes"}
        if path[0] == "app":
            own["backup"] = {k: v for k, v in own["backup"].items() if k not in lost.access}
        yield from _settings(".".join(path), own)
    yield from _settings("adopted database parameters", app.adoption.parameters)
    yield from (f"file {path}" for path in sorted(lost.carried_files))
    with suppress(OSError):
        if read_profile(app.table.profile) == app.texts:
            return
    yield f"the profile, which differs from {app.table.profile} on this machine:"
    yield from _settings("  profile", tomllib.loads(app.texts[MAIN_FILE]))
    for name in sorted(app.texts.keys() - {MAIN_FILE}):
        yield from (f"  {name}: {line}" for line in app.texts[name].splitlines())


def _settings(path: str, value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _settings(f"{path}.{key}", each)
    elif isinstance(value, list) and any(isinstance(each, dict) for each in value):
        for index, each in enumerate(value):
            yield from _settings(f"{path}[{index}]", each)
    else:
        yield f"{path} = {value!r}"
