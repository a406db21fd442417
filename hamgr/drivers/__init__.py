"""Service drivers, which start, stop and monitor the services of a group.

`base` and `protocols` define what a driver implements, and `context` what it is given. `registry`
finds a driver by name, and `supervisor` routes the engine's actions to the drivers. See
docs/developer/write-a-driver.md.

The interface and the general drivers belong here. The drivers of databases belong in `databases`,
and the choice of an action in `engine`.
"""
