"""`python -m tests.support.dashboard SCENE` serves the dashboard without a cluster."""

import signal
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from tests.support.dashboard.scenes import SCENES
from tests.support.dashboard.site import TOKEN, serve


@click.command()
@click.argument("scene", type=click.Choice(list(SCENES)))
def main(scene: str) -> None:
    """Serve a scene until Ctrl-C."""
    with TemporaryDirectory() as directory, serve(SCENES[scene], Path(directory)) as site:
        click.echo(f"The dashboard is at {site.url}, and its token is {TOKEN}")
        signal.pause()


if __name__ == "__main__":
    main()
