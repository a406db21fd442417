"""Reads the metadata of the installed fence agents.

These calls block, so they must not run in the agent's event loop.
"""

from difflib import get_close_matches
from pathlib import Path

from hamgr import programs
from hamgr.adapters.agent_metadata import AgentMetadata, MetadataError, parse
from hamgr.adapters.fence.device import AGENTS
from hamgr.adapters.fence.output import NOT_INSTALLED
from hamgr.model.errors import HamgrError

WITHIN_S = 20.0
"""Time limit for one query. Most fence agents answer in 0.2 s on an idle machine."""
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class FenceAgentUnknownError(HamgrError):
    """A fence agent is not installed or returns no metadata. The message gives the remedy."""


class Catalogue:
    """The fence agents that are installed in one directory."""

    def __init__(self, folder: Path = AGENTS, within_s: float = WITHIN_S) -> None:
        self._folder = folder
        self._within_s = within_s

    def names(self) -> tuple[str, ...]:
        """Return the names of all agents that are installed, sorted."""
        return tuple(sorted(path.name for path in self._folder.glob("fence_*")))

    def metadata(self, name: str) -> AgentMetadata:
        """Return an agent's metadata. Raises AgentUnknownError."""
        try:
            return parse(self._run(self._folder / name))
        except OSError as error:
            close = get_close_matches(name, self.names(), 1, 0.8)
            remedy = f"did you mean {close[0]}?" if close else NOT_INSTALLED
            raise FenceAgentUnknownError(
                f"{name} is not installed on this node: {error.strerror}", f"{remedy}"
            ) from error
        except (MetadataError, programs.TimedOut) as error:
            reason = (
                f"no answer in {self._within_s:g} s"
                if isinstance(error, programs.TimedOut)
                else error
            )
            raise FenceAgentUnknownError(f"cannot read the metadata of {name}: {reason}") from error

    def _run(self, path: Path) -> str:
        """Run a fence agent and return its output. Some agents print it but exit with an error."""
        result = programs.run(
            [path],
            input="action=metadata\n",
            encoding="utf-8",
            limit_s=self._within_s,
            cwd="/",
            environment={"PATH": _PATH, "LC_ALL": "C"},
        )
        return result.stdout
