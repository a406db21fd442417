"""Parses a CIB into elements that know their line and whether the translation has handled them.

Source: Pacemaker Explained 2.1, "Cluster-Wide Configuration" and "Reusing Parts of the
Configuration".
"""

import io
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from xml.sax import ContentHandler, SAXParseException
from xml.sax.xmlreader import AttributesImpl

from defusedxml.common import DefusedXmlException
from defusedxml.expatreader import DefusedExpatParser

from hamgr.admin.importer.directives import DEPTH_MAX
from hamgr.admin.importer.notes import InputError, Kind, Location, Notes, read_input
from hamgr.model.spec import MANDATORY

_DURATION = re.compile(r"\s*(\d{1,12}(?:\.\d+)?)\s*(ms|msec|us|usec|s|sec|m|min|h|hr|)\s*", re.I)
_ISO_DURATION = re.compile(r"P(?:(\d{1,9})D)?T?(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9})S)?")
_UNITS = {"ms": 1e-3, "msec": 1e-3, "us": 1e-6, "usec": 1e-6, "m": 60, "min": 60}
_UNITS |= {"h": 3600, "hr": 3600}
_COLOURS = {"red": -MANDATORY, "yellow": 0, "green": 0}
_DESCRIPTIVE = ("id", "id-ref", "description")


@dataclass(eq=False)
class Element:
    """An XML element. `get` and `take` mark attributes and children as handled."""

    location: Location
    tag: str
    attributes: dict[str, str]
    notes: Notes = field(repr=False)
    children: list["Element"] = field(default_factory=list)
    handled: bool = False
    discarded: bool = False
    read: set[str] = field(default_factory=set)

    @property
    def id(self) -> str:
        """The element's ID, or "" if it has none."""
        return self.attributes.get("id", "")

    def get(self, name: str, default: str = "") -> str:
        """Return an attribute."""
        self.read.add(name)
        return self.attributes.get(name, default)

    def take(self, *tags: str) -> list["Element"]:
        """Return the children with these tags."""
        found = [child for child in self.children if child.tag in tags]
        for child in found:
            child.handled = True
        return found

    def take_below(self, container: str, *tags: str) -> list["Element"]:
        """Return the elements with these tags in all children with the tag `container`."""
        return [child for parent in self.take(container) for child in parent.take(*tags)]

    def descendants(self) -> Iterator["Element"]:
        """Yield this element and all elements below it, each of them once."""
        pending: list[Element] = [self]
        seen = {*pending}
        while pending:
            yield (element := pending.pop())
            pending += (child for child in reversed(element.children) if child not in seen)
            seen.update(element.children)

    def note(self, kind: Kind, text: str) -> None:
        """Record a note about this element."""
        name = self.attributes.get("name")
        subject = name if self.tag == "nvpair" and name else f"{self.tag} {self.id}".strip()
        self.notes.add(self.location, kind, subject, text)

    def discard(self, kind: Kind, text: str) -> None:
        """Record a note that covers this element and everything in it."""
        self.note(kind, text)
        self.handled = self.discarded = True

    def seconds(self, text: str) -> float:
        """Convert a time of this element. Raises InputError."""
        if match := _DURATION.fullmatch(text):
            return float(match[1]) * _UNITS.get(match[2].lower(), 1)
        if match := _ISO_DURATION.fullmatch(text):
            units = zip(match.groups("0"), (86400, 3600, 60, 1), strict=True)
            return sum(int(number) * unit for number, unit in units)
        raise InputError(self.location, f'"{text[:40]}" is not a time; write it as 20s or 500ms')

    def score(self, text: str) -> int:
        """Convert a score of this element, limited to INFINITY. Raises InputError."""
        if re.fullmatch(r"[+-]?INFINITY", text, re.I):
            return -MANDATORY if text.startswith("-") else MANDATORY
        if match := re.fullmatch(r"([+-]?\d{1,30})(\.\d*)?", text):
            return max(-MANDATORY, min(int(match[1]), MANDATORY))
        if text in _COLOURS:
            return _COLOURS[text]
        raise InputError(self.location, f'"{text[:40]}" is not a score; write a number or INFINITY')


class NameValuePairs:
    """The name-value pairs of several sets, in which the first pair with a name applies."""

    def __init__(self, tag: str, *owners: Element) -> None:
        self._pairs: dict[str, list[Element]] = {}
        for owner in owners:
            for block in sorted(owner.take(tag), key=_precedence):
                if any(child.tag == "rule" for child in block.children):
                    block.discard(Kind.DROPPED, "hamgr has no settings that depend on a rule")
                    continue
                for pair in block.children:
                    if pair.tag == "nvpair":
                        self._pairs.setdefault(pair.get("name"), []).append(pair)

    def pair(self, *names: str) -> Element | None:
        """Return the pair that applies, and mark those that it overrides as handled too."""
        pairs = [pair for name in names for pair in self._pairs.get(name, ())]
        for pair in pairs:
            pair.handled = True
            pair.read.add("value")
        return next((pair for pair in pairs if pair.get("value") not in ("", "#default")), None)

    def text(self, *names: str) -> str:
        """Return a value, or "" if it is not set."""
        return pair.get("value") if (pair := self.pair(*names)) else ""

    def boolean(self, name: str, default: bool) -> bool:
        """Return a boolean value."""
        return is_true(self.text(name) or str(default))

    def seconds(self, *names: str) -> float:
        """Return a time, or 0 if it is not set. Raises InputError."""
        return pair.seconds(pair.get("value")) if (pair := self.pair(*names)) else 0

    def score(self, *names: str, default: int = 0) -> int:
        """Return a score or another integer. Raises InputError."""
        return pair.score(pair.get("value")) if (pair := self.pair(*names)) else default

    def remaining(self, unless: Callable[[str], bool] = lambda name: False) -> dict[str, str]:
        """Return all values by name, except the names for which `unless` is true."""
        names = [name for name in self._pairs if not unless(name)]
        return {name: value for name in names if (value := self.text(name))}


def is_true(text: str) -> bool:
    """Return the meaning of a boolean value in Pacemaker."""
    return text.lower() in ("true", "yes", "on", "y", "1")


def read_configuration(path: Path, notes: Notes) -> Element:
    """Return the <configuration> element, with references by id-ref resolved. Raises InputError."""
    parser = DefusedExpatParser(forbid_dtd=True)
    builder = _Builder(lambda: Location(str(path), parser.getLineNumber() or 0), notes)
    parser.setContentHandler(builder)
    try:
        parser.parse(io.BytesIO(read_input(path)))
    except SAXParseException as error:
        location = Location(str(path), error.getLineNumber() or 0)
        text = f"not valid XML: {error.getMessage()}; save the CIB with `cibadmin --query`"
        raise InputError(location, text) from None
    except DefusedXmlException:
        text = "a document type or entity is not allowed; remove the declaration"
        raise InputError(builder.locate(), text) from None
    except (LookupError, ValueError) as error:
        raise InputError(builder.locate(), f"unsupported encoding: {error}") from None
    root = builder.stack[0].children[0]
    found = [element for element in (root, *root.children) if element.tag == "configuration"]
    if not found:
        raise InputError(root.location, "this is not a CIB; save it with `cibadmin --query`")
    _resolve_references(found[0])
    return found[0]


def report_unhandled(root: Element, explain: Callable[[Element], tuple[Kind, str]]) -> None:
    """Note each element and attribute below `root` that the translation has not handled."""
    pending = [root]
    seen = {root}
    while pending:
        element = pending.pop()
        for name in element.attributes.keys() - element.read - {*_DESCRIPTIVE}:
            element.note(Kind.DROPPED, f"hamgr has no equivalent of its attribute {name}")
        for child in element.children:
            is_empty = not child.children and child.attributes.keys() <= {"id"}
            if child in seen or child.discarded or is_empty:
                continue
            seen.add(child)
            if child.handled:
                pending.append(child)
            else:
                child.note(*explain(child))


def _precedence(block: Element) -> tuple[bool, int]:
    return block.id != "cib-bootstrap-options", -block.score(block.get("score", "0"))


def _resolve_references(root: Element) -> None:
    """Make each element with an id-ref share the content of its target."""
    elements = [*root.descendants()]
    targets = {(item.tag, item.id): item for item in elements if "id-ref" not in item.attributes}
    for element in elements:
        if (reference := element.attributes.get("id-ref")) is None:
            continue
        if (target := targets.get((element.tag, reference))) is None:
            text = f'no {element.tag} has the ID "{reference[:80]}"; correct the id-ref'
            raise InputError(element.location, text)
        element.attributes = target.attributes | element.attributes
        element.children = target.children


class _Builder(ContentHandler):
    def __init__(self, locate: Callable[[], Location], notes: Notes) -> None:
        super().__init__()
        self.locate = locate
        self._notes = notes
        self.stack = [Element(Location(""), "", {}, notes)]

    def startElement(self, name: str, attrs: AttributesImpl) -> None:
        if len(self.stack) > DEPTH_MAX:
            raise InputError(self.locate(), "the elements are nested too deeply")
        element = Element(self.locate(), name, dict(attrs.items()), self._notes)
        self.stack[-1].children.append(element)
        self.stack.append(element)

    def endElement(self, name: str) -> None:
        self.stack.pop()
