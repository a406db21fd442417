"""What all database drivers share, and the worker that runs `hamgr.replication`.

`driver` is the part in the agent, and `worker` the part in a worker process. A database driver
subclasses both, and implements `worker.Server` for its database.
"""
