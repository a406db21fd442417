"""The agent process: builds the adapters from the configuration and runs the agent.

Startup, wiring and shutdown belong here. The handling of events and requests belongs in `agent`,
which must not import this package.
"""

from hamgr.adapters.runtime.imports import defer_package_init

# The agent uses four message classes of pyroute2. The package's `__init__.py` imports all of the
# library, with sqlite3 and unittest, which would add 9 MiB to the agent's locked memory.
defer_package_init("pyroute2")
