"""Runs the lab's commands: `python -m tests.lab --help`."""

from tests.lab.cli import lab

if __name__ == "__main__":
    lab(prog_name="python -m tests.lab")
