"""Scripts for `nft --file`, which protect ZooKeeper's ports and inject network faults.

nft applies a script as one transaction, so no packet meets a partial table.
"""

from collections.abc import Iterable

PORT_TABLES = ("inet hamgr_zookeeper", "inet hamgr_services")
"""The tables that close ZooKeeper's quorum ports and the services' private ports."""


def delete_table(table: str) -> str:
    """Return a script that deletes a table, given as "FAMILY NAME", even if there is none."""
    return f"add table {table}\ndelete table {table}\n"


def replace_table(table: str, definitions: Iterable[str]) -> str:
    """Return a script after which a table has exactly these sets and chains."""
    return delete_table(table) + "\n".join((f"table {table} {{", *definitions, "}\n"))


def filter_chain(hook: str, priority: int, rules: Iterable[str]) -> str:
    """Return the definition of a chain that is named after its hook."""
    head = f"chain {hook} {{ type filter hook {hook} priority {priority}; policy accept;"
    return "\n".join((head, *rules, "}"))
