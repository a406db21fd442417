"""`hamgr web`: the HTTP API and the dashboard, in an unprivileged process."""
