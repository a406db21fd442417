"""The `hamgr` command: only argument parsing and output. Lower layers do the work."""
