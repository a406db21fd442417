"""Runs the members of a database that elects its primary itself.

`driver` is the part in the agent, and `worker` the part in a worker process. A database driver
subclasses both, and implements `server.SelfElectingServer` for its database.

I/O that these databases share belongs here. Decisions belong in `databases.bootstrap`.
"""
