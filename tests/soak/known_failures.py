"""The kinds of fault that hamgr does not survive yet.

The soak test prints them, and leaves them out unless --kinds or --all-kinds asks for them. Each is
also in docs/reference/limitations.md. Remove an entry in the commit that fixes it.
"""

KNOWN_FAILURES: dict[str, dict[str, str]] = {
    "crm": {},
    "mariadb": {},
    "postgresql": {},
    "mysql": {},
    "mongodb": {},
}
"""What goes wrong, by driver and kind of fault."""

REPORTED_ONLY: tuple[str, ...] = ()
"""The counts that do not fail a run yet."""
