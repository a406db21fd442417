"""`hamgr recover`: turns the last surviving node into a cluster of one node (protocol rule 28).

No leader exists that could run an operation, so the command does the work itself. `preparation`
decides, `conversion` replaces the node's files and records, and `services` waits for the result.
"""
