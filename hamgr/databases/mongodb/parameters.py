"""Finds the options with which a MongoDB server could not start."""

import json
import re
import tempfile
from collections.abc import Iterator

from hamgr.databases.mongodb.settings import MongodbSettings
from hamgr.databases.self_electing import parameters as shared

_FIXED = ("directoryperdb", "storageEngine", "wiredTigerDirectoryForIndexes")
_CONTEXT = (
    "--keyFile=/dev/null",
    "--tlsMode=preferTLS",
    "--tlsCAFile=/dev/null",
    "--tlsCertificateKeyFile=/dev/null",
)
"""Stands in for hamgr's own options, on which others depend. The check reads none of the files."""


def arguments(settings: MongodbSettings) -> list[str]:
    """Return the command-line arguments for `parameters`."""
    return [
        f"--{name}" if value is True else f"--{name}={value}"
        for name, value in settings.parameters.items()
        if value is not False
    ]


def find_errors(new: MongodbSettings, old: MongodbSettings | None) -> Iterator[shared.Error]:
    """Yield the errors in changed options. Call this as the server's user."""
    keys = ("parameters", "config_file", "program")
    if old is not None and all(getattr(new, key) == getattr(old, key) for key in keys):
        return
    yield from shared.storage_errors(new.parameters, old.parameters if old else None, _FIXED)
    argv = [new.program, "--outputConfig", f"--replSet={new.replica_set}", *_CONTEXT]
    with tempfile.NamedTemporaryFile("w") as file:
        if new.config_file:
            from hamgr.databases.mongodb import config_file  # The agent does not need PyYAML.

            print(json.dumps(config_file.read(new)), file=file, flush=True)
            argv.append(f"--config={file.name}")
        output = shared.rejection([*argv, *arguments(new)])
    if output:
        logged = re.search(r'"errmsg":"(.*)"', output)
        cause = logged[1] if logged else output.splitlines()[0]
        yield "parameters", f"the server rejects its options: {cause}", "correct the option"
