"""Runs many seeds of the replication simulation: python -m tests.simulator.database --help."""

import sys
from contextlib import ExitStack

import click

from tests.simulator.database.adversary import Adversary
from tests.simulator.database.mutants import MUTANTS
from tests.simulator.database.world import DatabaseWorld, database_scenario


@click.command()
@click.option("--first", default=0, help="The first seed.")
@click.option("--seeds", default=100, help="The number of runs.")
@click.option("--engine", is_flag=True, help="Run the real engines instead of the adversary.")
@click.option("--mutant", type=click.Choice(list(MUTANTS)), help="Run until this bug is detected.")
def main(first: int, seeds: int, engine: bool, mutant: str | None) -> None:
    """Simulate the replication protocol. The exit status is 1 if a run finds a violation."""
    failures = commits = promotions = resumptions = 0
    with ExitStack() as stack:
        if mutant:
            MUTANTS[mutant](stack)
        for seed in range(first, first + seeds):
            if engine:
                world = DatabaseWorld(database_scenario(seed))
                found = [(each.kind, each.text) for each in world.run().violations]
                site = world.site
            else:
                adversary = Adversary(seed)
                found = [violation for violation in (adversary.run(),) if violation[0]]
                site = adversary.site
            ledger, resumptions = site.ledger, resumptions + site.resumptions
            commits, promotions = commits + len(ledger.acknowledged), promotions + ledger.promotions
            for kind, text in found:
                click.echo(f"seed {seed}: {kind}: {text}")
            failures += bool(found)
            if found and mutant:
                break
    click.echo(
        f"promotions {promotions}  resumptions {resumptions}  "
        f"acknowledged {commits}  failed runs {failures}"
    )
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
