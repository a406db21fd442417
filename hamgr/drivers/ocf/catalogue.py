"""Reads and caches the metadata of installed resource agents. Its calls block."""

from difflib import get_close_matches
from pathlib import Path

from hamgr import programs
from hamgr.adapters.agent_metadata import AgentMetadata, MetadataError, parse
from hamgr.drivers.ocf.agent import OCF_ROOT, ResourceAgent, name_error
from hamgr.model.errors import HamgrError
from hamgr.options.permissions import unsafe_path

TIMEOUT_S = 20.0
"""Resource agents advise 5 s for meta-data, but some call slow tools to compute their defaults."""
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class ResourceAgentUnknownError(HamgrError):
    """A resource agent is not installed, or does not print valid metadata."""


class AgentCatalogue:
    """The resource agents installed under one OCF_ROOT."""

    def __init__(self, root: Path = OCF_ROOT, timeout_s: float = TIMEOUT_S) -> None:
        self._root = root
        self._timeout_s = timeout_s
        self._cache: dict[tuple[Path, int], AgentMetadata] = {}

    def names(self) -> tuple[str, ...]:
        """Return the sorted names of all installed resource agents."""
        files = (
            path
            for path in (self._root / "resource.d").glob("*/*")
            if path.is_file() and path.stat().st_mode & 0o111 and not path.name.startswith(".")
        )
        return tuple(sorted(f"ocf:{path.parent.name}:{path.name}" for path in files))

    def metadata(self, name: str) -> AgentMetadata:
        """Return the metadata of a resource agent. Raises AgentUnknownError."""
        if message := name_error(name):
            raise ResourceAgentUnknownError(message)
        agent = ResourceAgent(name=name)
        path = agent.path(self._root)
        if problem := unsafe_path(str(path)):
            raise ResourceAgentUnknownError(f"hamgr refuses to run {name} as root: {problem}")
        try:
            key = (path, path.stat().st_mtime_ns)
            if key not in self._cache:
                self._cache[key] = parse(self._run_metadata(agent, path))
        except OSError as error:
            raise ResourceAgentUnknownError(
                f"{name} is not installed here: {path}: {error.strerror}", f"{self._remedy(name)}"
            ) from error
        except programs.TimedOut as error:
            raise ResourceAgentUnknownError(
                f"cannot read the metadata of {name}: no answer in {self._timeout_s:g} s"
            ) from error
        except MetadataError as error:
            raise ResourceAgentUnknownError(
                f"cannot read the metadata of {name}: {error}"
            ) from error
        return self._cache[key]

    def _remedy(self, name: str) -> str:
        if matches := get_close_matches(name, self.names(), 1, 0.9):
            return f"did you mean {matches[0]}?"
        return "install its package (Debian: resource-agents, pacemaker-resource-agents)"

    def _run_metadata(self, agent: ResourceAgent, path: Path) -> str:
        """Return the output of the meta-data action.

        The exit status is ignored, because some agents fail after printing valid metadata. The
        environment is fixed, because agents derive parameter defaults from it.
        """
        result = programs.run(
            [path, "meta-data"],
            encoding="utf-8",
            limit_s=self._timeout_s,
            cwd="/",
            environment={
                "PATH": _PATH,
                "OCF_ROOT": str(self._root),
                "OCF_RA_VERSION_MAJOR": "1",
                "OCF_RA_VERSION_MINOR": "1",
                "OCF_RESOURCE_INSTANCE": agent.type,
                "OCF_RESOURCE_TYPE": agent.type,
                "OCF_RESOURCE_PROVIDER": agent.provider,
            },
        )
        return result.stdout
