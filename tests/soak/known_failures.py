"""The kinds of fault that hamgr does not survive yet.

The soak test prints them, and leaves them out unless --kinds or --all-kinds asks for them. Each is
also in docs/reference/limitations.md. Remove an entry in the commit that fixes it.
"""

_NOT_DETECTED = "commits wait, no failover occurs, and the status stays healthy"

KNOWN_FAILURES: dict[str, dict[str, str]] = {
    "postgresql": {},
    "mysql": {"hung-data-disk": _NOT_DETECTED},
    "mongodb": {},
}
"""What goes wrong, by driver and kind of fault."""

REPORTED_ONLY = ("false healthy",)
"""The counts that do not fail a run yet."""
