"""Database-neutral decisions about promotion (docs/reference/replication.md).

The engine decides which node may be the primary. This package makes sure that the node has every
acknowledged commit before it is promoted, and that no earlier primary can commit afterwards. Like
the engine, it performs no I/O, so drivers and the simulator run the same code.

The rules for databases that hamgr promotes belong here. Those for databases that elect their
primary belong in `databases.bootstrap`, and I/O in `databases.runtime`.
"""
