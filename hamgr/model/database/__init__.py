"""What the rest of hamgr knows about a database: its members, their states and its backups.

Types that drivers report, and questions that these types alone answer, belong here. The protocols
belong in `databases`.
"""
