"""What all database drivers share, and the worker that runs `hamgr.databases.promotion`.

`driver` is the part in the agent, and `worker` the part in a worker process. A database driver
subclasses both, and implements `worker.Server` for its database.

I/O that is the same for all databases belongs here. Safety rules belong in `databases.promotion`,
and a product's commands in its own package.
"""
