"""The settings of one fence device, and the input for its fence agent.

A fence agent that is run without arguments reads "key=value" lines, including `action`, from
standard input. It exits with 0 for success (for `status`: power is on), with 2 if `status` finds
the power off, and with any other value for failure. Source: doc/FenceAgentAPI.md in ClusterLabs
fence-agents.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from msgspec import Struct, field

from hamgr.model.effects import RunDevice
from hamgr.model.types import SECOND, DeviceName, NodeName

AGENTS = Path("/usr/sbin")
"""The directory in which Debian installs fence agents."""
Secret = Callable[[], str]
"""A function that reads a secret or raises OSError. Two are equal if their source is."""


class Device(Struct, frozen=True, kw_only=True):
    """The settings of a fence device. They refer to secrets but do not contain them."""

    name: DeviceName
    agent: str = ""
    """Name of the fence agent. Empty if `command` is used."""
    command: tuple[str, ...] = ()
    plugs: Mapping[NodeName, str]
    """The nodes that the device can fence, each with its plug name, or "" if it needs none."""
    options: Mapping[str, str] = field(default_factory=dict)
    secrets: Mapping[str, Secret] = field(default_factory=dict)

    @property
    def argv(self) -> tuple[str, ...]:
        """The command line. It contains no secret, because other users can read it with ps."""
        return self.command or (str(AGENTS / self.agent),)

    def to_read(self, effect: RunDevice, secrets: Mapping[str, str]) -> str:
        """Return the "key=value" lines for the program's standard input.

        The plug is sent as both `plug` and its older name `port`. Agents ignore the one that they
        do not know.
        """
        plug = self.plugs[effect.node]
        options = {
            "nodename": effect.node,
            **self.options,
            **secrets,
            **({"port": plug, "plug": plug} if plug else {}),
        }
        return "".join(
            f"{key}={value}\n" for key, value in {"action": effect.action, **options}.items()
        )

    def environment(self, effect: RunDevice) -> dict[str, str]:
        """Return the environment variables for the program.

        A custom command receives the action in HAMGR_FENCE_* variables. A fence agent is only set
        to print English and to suppress Python warnings.
        """
        if self.agent:
            return {"LC_ALL": "C", "PYTHONWARNINGS": "ignore"}
        variables = {
            "DEVICE": self.name,
            "ACTION": effect.action,
            "NODE": effect.node,
            "PLUG": self.plugs[effect.node],
            "TIMEOUT": f"{effect.timeout / SECOND:g}",
        }
        return {f"HAMGR_FENCE_{name}": value.replace("\0", "") for name, value in variables.items()}
