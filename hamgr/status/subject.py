"""Reads the subjects and keys of requirements, which JSON, alerts and the event log hold."""

from typing import Self

from msgspec import Struct


class Subject(Struct, frozen=True, kw_only=True):
    """The parts of a subject such as "n1", "crm", "crm/db/n1" or "crm/10.0.0.100:5432".

    The text does not say what a part names, and a single part is both the first and the last. Look
    a field up among the names of the groups or nodes, unless the code determines what it is.
    """

    group: str
    """The first part, which is the group if the subject has one."""
    service: str
    """What lies between the first and the last part: the service of an instance, or ""."""
    node: str
    """The last part, which is the node if the subject has one."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the parts of any text. All are empty for the whole cluster."""
        parts = text.split("/")
        return cls(group=parts[0], service="/".join(parts[1:-1]), node=parts[-1])


def split_key(key: str) -> tuple[str, str]:
    """Return the code and the subject in a `Requirement.key`.

    The code need not be a `ProblemCode`: another version may have stored the key, and alerts have
    keys of their own.
    """
    code, _, subject = key.partition("/")
    return code, subject
