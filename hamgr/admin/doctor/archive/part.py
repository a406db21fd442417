"""Collects this node's part of a diagnostic archive.

For a request from another node, the agent runs this module as a unit. The part is then encrypted,
because the datagrams that carry it are only authenticated.
"""

import os
import re
import sys
import zlib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from msgspec import MsgspecError, json

from hamgr import programs
from hamgr.adapters import encryption
from hamgr.adapters.store import StoredConfiguration
from hamgr.admin.doctor.archive.redaction import Redaction
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.config.keys import read_keys
from hamgr.model.archive import NodePaths
from hamgr.options.secrets import AGENT_CREDENTIALS, WEB_DIRECTORY

Part = dict[str, str]
"""The text of each file, by its name."""

COMMAND_TIMEOUT_S = 45
LINES_MAX = 20000
FILE_CHARS_MAX = 4 << 20
_PART_BYTES_MAX = 128 << 20
_PURPOSE = b"hamgr diagnostic archive"
_HAMGR = {
    "version.txt": "--version",
    "status.json": "status --json",
    "status.txt": "status --verbose",
    "doctor.txt": "doctor --all",
    "history.txt": "history --last 500",
    "history-plan.txt": "history --plan --last 200",
    "history-local.txt": "history --local --last 2000",
}
_JOURNALS = {
    "journal-hamgr.txt": "-u hamgr.service -u hamgr-deadman@* -u hamgr-web.service",
    "journal-zookeeper.txt": "-u hamgr-zookeeper*",
    "journal-kernel.txt": "--priority=warning _TRANSPORT=kernel",
}
"""The logs of servers and jobs are left out, because they can contain the users' data."""
_SYSTEM = {
    "system.txt": "tail -n 100 /etc/os-release /proc/version /proc/loadavg /proc/meminfo",
    "boots.txt": "journalctl --list-boots",
    "units.txt": "systemctl list-units --all --plain hamgr*",
    "processes.txt": "ps -eo pid,user,stat,pcpu,rss,etime,wchan:20,comm",
    "disks.txt": "df --local --human-readable",
    "addresses.txt": "ip -details -statistics address",
    "routes.txt": "ip route show table all",
    "neighbors.txt": "ip neighbor",
    "listeners.txt": "ss -ltunp",
    "firewall.txt": "nft list ruleset",
}


def collect(paths: NodePaths, hours: int) -> Part:
    """Return the redacted files. Raises OSError if a secret cannot be read, and so not masked."""
    redaction = Redaction()
    part = Part()
    for directory in (WEB_DIRECTORY.parent, AGENT_CREDENTIALS):
        redaction.learn_directory(directory)
    for name, text in _configurations(paths).items():
        part[name] = redaction.configuration(text)
    journal = f"journalctl --utc -o short-iso-precise --reverse -n {LINES_MAX} --since=-{hours}h"
    commands = {
        **{name: [sys.executable, "-Im", "hamgr", *line.split()] for name, line in _HAMGR.items()},
        **{name: f"{journal} {line}".split() for name, line in _JOURNALS.items()},
        **{name: line.split() for name, line in _SYSTEM.items()},
    }
    with ThreadPoolExecutor(3) as pool:
        outputs = pool.map(lambda argv: _output(argv, paths), commands.values())
        part.update(zip(commands, outputs, strict=True))
    for name in _JOURNALS:  # Without --reverse, a limit would keep the oldest entries.
        part[name] = "".join(reversed(re.split(r"(?m)^(?=\S)", part[name])))
    return {name: redaction.text(text)[-FILE_CHARS_MAX:] for name, text in part.items()}


def encrypt(part: Part, key: bytes) -> bytes:
    """Return a part in compressed and encrypted form."""
    return encryption.encrypt(zlib.compress(json.encode(part)), key, _PURPOSE)


def decrypt(data: bytes, keys: Sequence[bytes]) -> Part:
    """Return the part that one of the keys has encrypted. Raises ValueError."""
    plain = encryption.decrypt(data, keys, _PURPOSE)
    try:
        return json.decode(zlib.decompressobj().decompress(plain, _PART_BYTES_MAX), type=Part)
    except (MsgspecError, zlib.error) as error:
        raise ValueError(f"its data is invalid: {error}") from None


def _configurations(paths: NodePaths) -> dict[str, str]:
    texts = {}
    with suppress(FileNotFoundError):
        texts["hamgr.toml"] = Path(paths.config).read_text(errors="replace")
    with suppress(AgentError):
        texts["applied.toml"] = agent.configuration(Path(paths.run_dir)).own.document
    if "applied.toml" not in texts:
        with suppress(OSError, MsgspecError):
            saved = Path(paths.state_dir, "configuration.json").read_bytes()
            texts["applied.toml"] = json.decode(saved, type=StoredConfiguration).document
    return texts


def _output(argv: list[str], paths: NodePaths) -> str:
    """Return a command's output, or why there is none."""
    variables = {
        "HAMGR_CONFIG": paths.config,
        "HAMGR_RUN_DIR": paths.run_dir,
        "HAMGR_STATE_DIR": paths.state_dir,
    }
    try:
        return programs.run(
            argv,
            limit_s=COMMAND_TIMEOUT_S,
            stderr=programs.TO_STDOUT,
            environment=os.environ | variables,
            encoding="utf-8",
        ).stdout
    except programs.ProgramError as error:
        return f"{error.cause}\n"


def main() -> None:
    """Write an encrypted part. The arguments are NodePaths, hours, key file and destination."""
    paths, hours, key_file, destination = sys.argv[1:]
    os.nice(5)
    part = collect(json.decode(paths, type=NodePaths), int(hours))
    unfinished = Path(f"{destination}.new")
    unfinished.write_bytes(encrypt(part, read_keys(key_file)[0]))
    unfinished.replace(destination)


if __name__ == "__main__":
    main()
