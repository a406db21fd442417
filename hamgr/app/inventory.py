"""The entries of the plan that `hamgr app adopt` shows before it takes over an installation.

Each entry names a part of the existing installation, and says whether hamgr keeps that part.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum

ALL_TOPICS = "all"
_BEFORE_SECRET = re.compile(
    r"(?i)passw(or)?d|passphrase|(?<!proxy)_pass\b|pwd|secret|token|authorization|salt"
    r"|(?<!certificate_)key\b|://[^/\s:]+:(?=\S+@)|\s-p(?=\S)|\s-u ?\S+?:"
)


class ItemOutcome(StrEnum):
    """What an adoption does with one part of the existing installation, such as a cron job."""

    CARRIED = "carried over"
    REPLACED = "replaced"
    NOT_CARRIED = "not carried over"


class ItemTopic(StrEnum):
    """The categories of an adoption's plan.

    With `--accept TOPIC`, the operator agrees to lose what is not carried over in that category.
    """

    FILES = "files"
    UNITS = "units"
    OPTIONS = "options"
    MODULES = "modules"
    WEB_SERVER = "web-server"
    CERTIFICATE = "certificate"
    PORTS = "ports"
    CRON = "cron"
    DATABASE = "database"
    LOGIN = "login"
    CLIENTS = "clients"
    PRIVILEGES = "privileges"
    COMPARISON = "comparison"


@dataclass(frozen=True)
class InventoryItem:
    """One entry of an adoption's plan: a part of the old installation, and what becomes of it."""

    topic: ItemTopic
    outcome: ItemOutcome
    text: str
    remedy: str = ""
    lines: tuple[str, ...] = ()
    """Details that the operator must review, such as lines of an existing configuration file."""


def lacking_consent(items: Iterable[InventoryItem], accepted: Collection[str]) -> list[ItemTopic]:
    """Return the topics in which the adoption loses something without the operator's consent."""
    lost = {each.topic for each in items if each.outcome is ItemOutcome.NOT_CARRIED}
    return [] if ALL_TOPICS in accepted else sorted(lost.difference(accepted))


def other_clients(found: tuple[str, ...]) -> InventoryItem:
    """Return a warning that programs other than the application lose access to the database.

    `found` has the evidence of such clients, such as further logins or open connections.
    """
    return InventoryItem(
        ItemTopic.CLIENTS,
        ItemOutcome.NOT_CARRIED,
        "direct connections to the database; remote ones end at its restart, and local ones do not "
        "follow a failover",
        "afterwards, use `hamgr app reporting` or `hamgr app run`",
        found,
    )


def shown_lines(lines: Iterable[str]) -> tuple[str, ...]:
    """Prepare the lines of a configuration file for display to the operator.

    Blank lines and comments are dropped, and each line is cut off where a secret may begin.
    """
    shown = []
    for line in lines:
        if line.strip() and not line.lstrip().startswith(("#", ";", "//")):
            match = _BEFORE_SECRET.search(line)
            text = f"{line[: match.end()]} ..." if match else line
            shown.append(text.rstrip().expandtabs(4))
    return tuple(shown)


def may_have_secret(line: str) -> bool:
    """Return whether a line has a sign of a secret, such as the word "password" or "token"."""
    return bool(_BEFORE_SECRET.search(line))
