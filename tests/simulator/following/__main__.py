"""Runs many seeds with a self-electing database: python -m tests.simulator.following --help."""

import sys

import click

from hamgr.model.types import SECOND
from tests.simulator.following.world import FollowingWorld, following_scenario


@click.command()
@click.option("--first", default=0, help="The first seed.")
@click.option("--seeds", default=100, help="The number of runs.")
@click.option("--timeline", is_flag=True, help="Print the events of each run.")
def main(first: int, seeds: int, timeline: bool) -> None:
    """Simulate groups that follow a database. The exit status is 1 if a run finds a violation."""
    failures = elections = 0
    for seed in range(first, first + seeds):
        world = FollowingWorld(following_scenario(seed), record=timeline)
        violations = world.run().violations
        for entry in world.timeline or ():
            if not entry.routine:
                click.echo(f"{entry.at / SECOND:7.3f} {entry.node:3} {entry.text}")
        for violation in violations:
            click.echo(f"seed {seed}: {violation.kind}: {violation.text}")
        failures, elections = failures + bool(violations), elections + world.database.term
    click.echo(f"elections {elections}  failed runs {failures}")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
