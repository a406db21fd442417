"""Quotes the attribute values in the XML output of the emulated Pacemaker commands.

xml.sax.saxutils is not used, because it imports urllib, http and email, which would add 1.5 MiB to
the agent's locked memory.
"""

_REFERENCES = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;"}
    | {space: f"&#{ord(space)};" for space in "\t\n\r"}
)


def quoted(value: str) -> str:
    """Return `value` in double quotes, escaped so that a parser restores it (XML 1.0, 3.3.3)."""
    return f'"{value.translate(_REFERENCES)}"'
