"""A fence command that switches the power of lab nodes.

Run it as `python -P -m tests.lab.fence_command LAB`. The agent passes the action and target in the
environment. Unlike a real device, the command dies if the node that runs it crashes.
"""

import os
import sys

from tests.lab.lab import Lab
from tests.lab.spec import LabError

OFF = 2
"""The exit status of the `status` action for a node that is powered off."""


def main(name: str) -> int:
    """Perform the requested fence action and return the exit status."""
    action, node = os.environ["HAMGR_FENCE_ACTION"], os.environ["HAMGR_FENCE_NODE"]
    try:
        lab = Lab.find(name)
        is_off = node in lab.faults.off
        if action == "off" and not is_off:
            lab.crash(node)
        elif action == "on" and is_off:
            lab.boot(node)
    except LabError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return OFF if action == "status" and is_off else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
