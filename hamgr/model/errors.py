"""The form in which hamgr tells an operator that something is wrong.

The command runner imports this module, so it uses only the standard library.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    """What has happened and why, and what the operator should do about it."""

    cause: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}" if self.remedy else self.cause


def abridged(text: str, bytes_max: int) -> str:
    """Return the text, with a mark in place of its middle if it has too many bytes in UTF-8.

    Both ends stay, in whole words: an error begins with what has failed, and ends with the cause.
    """
    data = text.encode(errors="replace")
    if len(data) > bytes_max:
        mark = b" [...] "
        half = (bytes_max - len(mark)) // 2
        data = data[:half].rsplit(b" ", 1)[0] + mark + data[-half:].split(b" ", 1)[-1]
    return data.decode(errors="ignore")


class HamgrError(Exception):
    """The base of the errors that an operator can meet. Any other error of hamgr is a bug."""

    def __init__(self, cause: str, remedy: str = "") -> None:
        self.cause = cause
        self.remedy = remedy
        super().__init__(str(self.finding))

    @property
    def finding(self) -> Finding:
        """The error as a value, which can be stored or sent to another node."""
        return Finding(self.cause, self.remedy)
