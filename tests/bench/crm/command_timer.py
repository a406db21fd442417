"""A program that times a command, so that entering a lab node is not part of the measured time.

Usage: command_timer.py RUNS COMMAND...

It prints a JSON object with the "seconds" of each run and the "output" of the last.
"""

import json
import os
import subprocess
import sys
import time

WARM_UP_RUNS = 2
"""These runs write missing bytecode and fill the page cache."""


def main(runs: int, command: list[str]) -> None:
    """Print the result. Exit with the command's output and status 1 if a run fails."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    seconds, output = [], ""
    for _ in range(WARM_UP_RUNS + runs):
        began = time.perf_counter()
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds.append(time.perf_counter() - began)
        if process.returncode:
            sys.exit(f"exit status {process.returncode}\n{process.stdout}{process.stderr}")
        output = process.stdout
    json.dump({"seconds": seconds[WARM_UP_RUNS:], "output": output}, sys.stdout)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
