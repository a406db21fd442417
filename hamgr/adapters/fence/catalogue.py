"""Queries to the installed fence agents: their metadata and the plugs of a device.

These calls block, so they must not run in the agent's event loop.
"""

import subprocess
from difflib import get_close_matches
from pathlib import Path

from hamgr.adapters.fence.device import AGENTS, Device
from hamgr.adapters.fence.metadata import FenceMetadataError, Metadata, parse
from hamgr.adapters.fence.output import NOT_INSTALLED
from hamgr.adapters.process.masking import masked

WITHIN_S = 20.0
"""Time limit for one query. Most fence agents answer in 0.2 s on an idle machine."""
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class FenceAgentUnknownError(Exception):
    """A fence agent is not installed or returns no metadata. The message gives the remedy."""


class Catalogue:
    """The fence agents that are installed in one directory."""

    def __init__(self, folder: Path = AGENTS, within_s: float = WITHIN_S) -> None:
        self._folder, self._within_s = folder, within_s

    def names(self) -> tuple[str, ...]:
        """Return the names of all agents that are installed, sorted."""
        return tuple(sorted(path.name for path in self._folder.glob("fence_*")))

    def metadata(self, name: str) -> Metadata:
        """Return an agent's metadata. Raises AgentUnknownError."""
        try:
            return parse(self._run(self._folder / name))
        except OSError as error:
            close = get_close_matches(name, self.names(), 1, 0.8)
            remedy = f"did you mean {close[0]}?" if close else NOT_INSTALLED
            raise FenceAgentUnknownError(
                f"{name} is not installed on this node: {error.strerror}; {remedy}"
            ) from error
        except (FenceMetadataError, subprocess.TimeoutExpired) as error:
            reason = (
                f"no answer in {self._within_s:g} s"
                if isinstance(error, subprocess.TimeoutExpired)
                else error
            )
            raise FenceAgentUnknownError(f"cannot read the metadata of {name}: {reason}") from error

    def plugs(self, device: Device) -> dict[str, str]:
        """Return a device's plugs and their aliases, from the fence agent's `list` action.

        Returns an empty mapping if the device does not answer. Raises OSError if a secret cannot be
        read.
        """
        secrets = {key: read() for key, read in device.secrets.items()}
        stdin = {"action": "list", **device.options, **secrets}
        try:
            answer = self._run(
                self._folder / device.agent,
                "".join(f"{key}={value}\n" for key, value in stdin.items()),
            )
        except (OSError, subprocess.TimeoutExpired):
            return {}
        lines = (
            line.split(device.options.get("separator", ","), 1)
            for line in masked(answer, tuple(secrets.values())).splitlines()
        )
        return {line[0]: line[1] for line in lines if len(line) > 1}

    def _run(self, path: Path, stdin: str = "action=metadata\n") -> str:
        """Run a fence agent and return its output. Some agents print it but exit with an error."""
        result = subprocess.run(
            [path],
            check=False,
            input=stdin.encode(),
            capture_output=True,
            timeout=self._within_s,
            cwd="/",
            env={"PATH": _PATH, "LC_ALL": "C"},
        )
        return result.stdout.decode(errors="replace")
