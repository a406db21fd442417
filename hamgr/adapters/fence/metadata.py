"""Parser for the XML metadata of fence agents.

The format follows FenceAgentAPI in ClusterLabs fence-agents and the output of the agents in Debian
12. A renamed option appears twice: the new one has `obsoletes`, and the old one `deprecated`.
"""

import xml.etree.ElementTree as ElementTree
from xml.etree.ElementTree import Element

from msgspec import Struct

_ROOT = "resource-agent"


class FenceMetadataError(ValueError):
    """The text is not valid fence agent metadata."""


class FenceOption(Struct, frozen=True, kw_only=True):
    """One option of a fence agent."""

    name: str
    obsoletes: str = ""
    """The option's former name, which the agent still accepts."""
    deprecated: bool = False
    required: bool = False
    default: str = ""
    choices: tuple[str, ...] = ()
    """The allowed values. Empty if any value is allowed."""
    about: str = ""


class Metadata(Struct, frozen=True, kw_only=True):
    """The metadata of a fence agent."""

    name: str
    about: str = ""
    options: tuple[FenceOption, ...] = ()
    actions: tuple[str, ...] = ()
    unfences: bool = False
    """True for fabric fencing, which isolates a node from storage or a network but leaves it on."""

    def option(self, name: str) -> FenceOption | None:
        """Return the option with this name, or None."""
        return next((item for item in self.options if item.name == name), None)


def parse(text: str) -> Metadata:
    """Parse metadata, ignoring other output around it. Raises MetadataError."""
    begin, end = text.find(f"<{_ROOT}"), text.rfind(f"</{_ROOT}>")
    if begin < 0 or end < begin:
        raise FenceMetadataError("its output contains no resource-agent element")
    try:
        root = ElementTree.fromstring(text[begin:end] + f"</{_ROOT}>")
    except ElementTree.ParseError as error:
        raise FenceMetadataError(f"its output is not valid XML: {error}") from error
    found = {item.name: item for item in map(_option, root.iterfind("parameters/parameter"))}
    return Metadata(
        name=root.get("name", ""),
        about=root.get("shortdesc", ""),
        options=tuple(found.values()),
        actions=tuple(
            dict.fromkeys(item.get("name", "") for item in root.iterfind("actions/action"))
        ),
        unfences=any(item.get("automatic") == "1" for item in root.iterfind("actions/action")),
    )


def _option(element: Element) -> FenceOption:
    content = element.find("content")
    content = Element("content") if content is None else content
    about = element.find("shortdesc")
    return FenceOption(
        name=element.get("name", ""),
        obsoletes=element.get("obsoletes", ""),
        deprecated=element.get("deprecated") == "1",
        required=element.get("required") == "1",
        default=content.get("default", ""),
        choices=tuple(item.get("value", "") for item in content.iterfind("option")),
        about="" if about is None else " ".join("".join(about.itertext()).split()),
    )
