"""Service drivers, which start, stop and monitor the services of a group.

`base` defines the interface, `registry` finds a driver by name, and `manager` routes the engine's
actions to the drivers. See docs/how-to/write-a-driver.md.
"""
