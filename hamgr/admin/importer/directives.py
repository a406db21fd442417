"""The tree of a file with nested blocks, such as keepalived.conf or corosync.conf.

Each directive records whether the translation has handled it, and how many of its arguments were
read. `report_unhandled` lists the rest, so that nothing unknown to hamgr can disappear silently.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from lark import Lark, Token, Tree, UnexpectedInput

from hamgr.admin.importer.notes import InputError, Kind, Location, Notes

DEPTH_MAX = 32


@dataclass(eq=False)
class Directive:
    """A keyword with its arguments and, if it opens a block, the directives in the block."""

    location: Location
    keyword: str
    _arguments: list[str]
    children: list["Directive"]
    notes: Notes = field(repr=False)
    handled: bool = False
    _read: int = 0
    """The number of leading arguments that the translation has read, or covered by a note."""

    @property
    def arguments(self) -> list[str]:
        """All arguments. The caller must translate them, or note those that it drops."""
        self._read = len(self._arguments)
        return self._arguments

    @property
    def unread_count(self) -> int:
        """The number of arguments that the translation has ignored."""
        return len(self._arguments) - self._read

    @property
    def tokens(self) -> list[str]:
        """The keyword and the arguments."""
        return [self.keyword, *self.arguments]

    @property
    def value(self) -> str:
        """The first argument. Raises InputError if there is none."""
        if not self._arguments:
            raise InputError(self.location, f"{self.keyword} has no value; add one")
        self._read = max(self._read, 1)
        return self._arguments[0]

    def number(self, text: str | None = None) -> float:
        """Return `text`, or else the first argument, as a number. Raises InputError."""
        text = self.value if text is None else text
        try:
            number = float(text)
            if math.isfinite(number) and abs(number) < 2**32:
                return number
        except ValueError:
            pass
        raise InputError(self.location, f'{self.keyword}: "{text[:40]}" is not a valid number')

    def take_all(self, *keywords: str) -> list["Directive"]:
        """Return the children with these keywords, or all children, and mark them as handled."""
        found = [child for child in self.children if not keywords or child.keyword in keywords]
        for child in found:
            child.handled = True
        return found

    def take(self, *keywords: str) -> "Directive | None":
        """Return the last child with one of the keywords, and note that it overrides the others."""
        found = self.take_all(*keywords)
        for child in found[:-1]:
            child.discard(Kind.UNNEEDED, f"overridden at {found[-1].location}")
        return found[-1] if found else None

    def take_value(self, keyword: str, default: str = "") -> str:
        """Return the first argument of a child. Raises InputError."""
        return child.value if (child := self.take(keyword)) else default

    def take_number(self, keyword: str, default: float) -> float:
        """Return the numeric argument of a child. Raises InputError."""
        return child.number() if (child := self.take(keyword)) else default

    def take_entries(self, *keywords: str) -> list["Directive"]:
        """Return the lines of all blocks with these keywords."""
        return [entry for block in self.take_all(*keywords) for entry in block.take_all()]

    def note(self, kind: Kind, text: str) -> None:
        """Record a note about this directive."""
        self._read = len(self._arguments)
        self.notes.add(self.location, kind, self.keyword, text)

    def discard(self, kind: Kind, text: str) -> None:
        """Record a note that covers this directive and its whole block."""
        self.note(kind, text)
        self.handled = True
        self.children = []


def report_unhandled(block: Directive, reasons: Mapping[str, tuple[Kind, str]]) -> None:
    """Note each unhandled directive. The keys of `reasons` are space-separated glob patterns."""
    for child in block.children:
        if child.handled:
            if count := child.unread_count:
                ignored = "its last argument" if count == 1 else f"its last {count} arguments"
                child.note(Kind.DROPPED, f"hamgr has no equivalent of {ignored}")
            report_unhandled(child, reasons)
            continue
        matches = (
            reason
            for patterns, reason in reasons.items()
            if any(fnmatchcase(child.keyword, pattern) for pattern in patterns.split())
        )
        child.note(*next(matches, (Kind.DROPPED, "hamgr has no equivalent")))


def parse_blocks(
    parser: Lark, file: str, lines: Sequence[tuple[Location, str]], notes: Notes
) -> Directive:
    """Parse lines with a grammar whose trees consist of tokens and nested trees.

    Raises InputError.
    """
    try:
        tree = parser.parse("".join(f"{text}\n" for _, text in lines))
    except UnexpectedInput as error:
        location = lines[min(max(error.line, 1), len(lines)) - 1][0]
        token = getattr(error, "token", None)
        if token is not None and token.type == "$END":
            raise InputError(location, "the file ends within a block; add the missing }") from None
        text = f"syntax error at column {error.column}; check the braces and quotes"
        raise InputError(location, text) from None

    def convert(trees: Iterable[Tree[Token] | Token], depth: int) -> list[Directive]:
        directives = []
        for item in trees:
            if isinstance(item, Tree):
                tokens = [token for token in item.children if isinstance(token, Token)]
                location = lines[(tokens[0].line or 1) - 1][0]
                if depth > DEPTH_MAX:
                    raise InputError(location, "the blocks are nested too deeply")
                keyword, *arguments = map(_unquote, tokens)
                children = convert(item.children, depth + 1)
                directives.append(Directive(location, keyword, arguments, children, notes))
        return directives

    return Directive(Location(file), "", [], convert(tree.children, 0), notes)


def _unquote(token: Token) -> str:
    if token.type != "QUOTED":
        return str(token).strip()
    return token[1:-1].replace(f"\\{token[0]}", token[0])
