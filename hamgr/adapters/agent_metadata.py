"""Parses the XML metadata of an OCF resource agent or a fence agent.

Sources: the OCF resource agent API 1.1 (ra-api.rng) and 1.0 (ra-api-1.dtd), and the output of the
agents in Debian 12. The 1.0 forms are accepted as well: `unique`, and durations without a unit.
Fence agents add the attributes `obsoletes`, `deprecated` and `automatic` (FenceAgentAPI in
ClusterLabs fence-agents).
"""

import re
import xml.etree.ElementTree as ElementTree
from xml.etree.ElementTree import Element

from msgspec import Struct

from hamgr.model.types import MILLISECOND, SECOND, Duration

ROOT_TAG = "resource-agent"
_TRUE = frozenset({"1", "true", "yes", "on", "y"})
_TIME = re.compile(r"\s*(\d+)\s*([a-z]*)\s*")
_UNITS: dict[str, Duration] = {
    "": SECOND,
    "s": SECOND,
    "sec": SECOND,
    "ms": MILLISECOND,
    "msec": MILLISECOND,
    "m": 60 * SECOND,
    "min": 60 * SECOND,
    "h": 3600 * SECOND,
    "hr": 3600 * SECOND,
}


class MetadataError(ValueError):
    """The text is not valid resource agent metadata."""


class Parameter(Struct, frozen=True, kw_only=True):
    """A parameter of a resource agent, which is passed as OCF_RESKEY_<name>."""

    name: str
    type: str
    """One of string, integer, boolean, second and select."""
    default: str | None = None
    """The default value, which may depend on the machine, or None if there is none."""
    required: bool = False
    unique_group: str = ""
    """Two services must not agree in all parameters of a unique group. "" means no group."""
    deprecated: bool = False
    obsoletes: str = ""
    """The former name of a fence agent's option, which the agent still accepts."""
    options: tuple[str, ...] = ()
    """The allowed values of a parameter of type select."""
    summary: str = ""
    """The short description."""


class OcfAction(Struct, frozen=True, kw_only=True):
    """An action that a resource agent supports, with its advised settings."""

    name: str
    timeout: Duration = 0
    """The advised minimum timeout, or 0 if none is advised."""
    is_automatic: bool = False
    """Marks the action `on` of a fence agent that isolates a node, but leaves it running."""


class AgentMetadata(Struct, frozen=True, kw_only=True):
    """The metadata of a resource agent."""

    name: str
    deprecated: bool = False
    parameters: tuple[Parameter, ...] = ()
    operations: tuple[OcfAction, ...] = ()

    @property
    def promotable(self) -> bool:
        """Whether the resource agent supports both promote and demote."""
        return self.supports("promote") and self.supports("demote")

    def supports(self, action: str) -> bool:
        """Return whether the resource agent lists this action."""
        return any(operation.name == action for operation in self.operations)

    def parameter(self, name: str) -> Parameter | None:
        """Return the parameter with this name, or None."""
        return next((parameter for parameter in self.parameters if parameter.name == name), None)

    def advised_timeout(self, action: str) -> Duration:
        """Return the longest timeout advised for an action in nanoseconds, or 0 if none is."""
        return max((entry.timeout for entry in self.operations if entry.name == action), default=0)


def parse(text: str) -> AgentMetadata:
    """Parse the output of the meta-data action. Raises MetadataError."""
    root = _root(text)
    if not (name := root.get("name", "").strip()):
        raise MetadataError("the resource-agent element has no name")
    return AgentMetadata(
        name=name,
        deprecated=root.find("deprecated") is not None,
        parameters=_parameters(root),
        operations=tuple(
            _operation(action) for action in root.iterfind("actions/action") if action.get("name")
        ),
    )


def duration(text: str) -> Duration:
    """Convert a duration such as "20s", "20" or "2min" to nanoseconds. Return 0 if invalid."""
    match = _TIME.fullmatch(text.lower())
    if match is None or match[2] not in _UNITS:
        return 0
    return int(match[1]) * _UNITS[match[2]]


def _root(text: str) -> Element:
    """Return the root element, ignoring any warnings that the agent prints around it."""
    begin = text.find(f"<{ROOT_TAG}")
    end = text.rfind(f"</{ROOT_TAG}>")
    if begin < 0 or end < begin:
        raise MetadataError("the output contains no resource-agent element")
    try:
        return ElementTree.fromstring(text[begin:end] + f"</{ROOT_TAG}>")
    except ElementTree.ParseError as error:
        raise MetadataError(f"the output is not valid XML: {error}") from error


def _text(element: Element, tag: str) -> str:
    """Return the text of a child element, preferring English, or "" if there is none."""
    children = element.findall(tag)
    english = [child for child in children if child.get("lang", "en").lower().startswith("en")]
    return "".join((english or children)[0].itertext()).strip() if children else ""


def _parameters(root: Element) -> tuple[Parameter, ...]:
    """Return the parameters. If a name occurs twice, the first definition wins."""
    parameters: dict[str, Parameter] = {}
    for element in root.iterfind("parameters/parameter"):
        if name := element.get("name", "").strip():
            parameters.setdefault(name, _parameter(name, element))
    return tuple(parameters.values())


def _parameter(name: str, element: Element) -> Parameter:
    content = element.find("content")
    content = Element("content") if content is None else content
    return Parameter(
        name=name,
        type=content.get("type", "string").strip().lower() or "string",
        default=content.get("default"),
        required=_true(element.get("required")),
        unique_group=_unique_group(name, element),
        deprecated=element.find("deprecated") is not None or _true(element.get("deprecated")),
        obsoletes=element.get("obsoletes", ""),
        options=tuple(option.get("value", "") for option in content.iterfind("option")),
        summary=_text(element, "shortdesc"),
    )


def _unique_group(name: str, element: Element) -> str:
    """Return the unique group. `unique` of API 1.0 is a group with only this parameter."""
    return element.get("unique-group") or (name if _true(element.get("unique")) else "")


def _operation(element: Element) -> OcfAction:
    return OcfAction(
        name=element.get("name", "").strip(),
        timeout=duration(element.get("timeout", "")),
        is_automatic=_true(element.get("automatic")),
    )


def _true(text: str | None) -> bool:
    return (text or "").strip().lower() in _TRUE
