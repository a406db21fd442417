"""Entry point of `python -m tests.simulator`."""

import sys

from tests.simulator.main import main

if __name__ == "__main__":
    sys.exit(main())
