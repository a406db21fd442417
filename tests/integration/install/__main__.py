"""Fresh Debian nodes for trying hamgr by hand. Run: python -m tests.integration.install"""

import os
import re
from collections.abc import Callable

import click

from tests.integration.install import images
from tests.integration.install.disks import Disk
from tests.integration.install.nodes import STATE, Node, Site
from tests.lab.spec import LabError

FAULTS: dict[str, Callable[[Node], None]] = {
    "power-on": Node.power_on,
    "reboot": Node.reboot,
    "freeze": Node.freeze,
    "thaw": Node.thaw,
    "unplug": Node.unplug,
    "plug": Node.plug,
}
DISK_FAULTS: dict[str, Callable[[Disk], None]] = {
    "hang": Disk.hang,
    "slow": Disk.slow_down,
    "fill": Disk.fill,
    "fail": Disk.fail,
    "repair": Disk.repair,
    "snapshot": Disk.take_snapshot,
}
_VOLUME_MB = 1024
_PASS_THROUGH = {"allow_interspersed_args": False}


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--site", default="default", envvar="HAMGR_SITE", help="Name of the set of nodes.")
@click.pass_context
def main(context: click.Context, site: str) -> None:
    """Run fresh Debian nodes in containers, with a repository that offers this checkout."""
    if not re.fullmatch(r"[a-z0-9]{1,20}", site):
        raise click.BadParameter("use up to 20 lower-case letters and digits", param_hint="--site")
    context.obj = Site(site)


@main.command()
@click.option("--nodes", type=click.IntRange(1, 20), default=3, show_default=True)
@click.option("--package", multiple=True, help="Preinstall this Debian package. Repeatable.")
@click.option("--volume", multiple=True, help="Mount a disk of 1 GiB at this path. Repeatable.")
@click.pass_obj
def up(site: Site, nodes: int, package: tuple[str, ...], volume: tuple[str, ...]) -> None:
    """Create and boot the nodes. hamgr is not installed on them."""
    volumes = {os.path.normpath(os.path.join("/", path)): _VOLUME_MB for path in volume}
    for node in Site.create(site.name, nodes, package, volumes).nodes:
        click.echo(f"{node.name} {node.address} {node.root}")


@main.command()
def build() -> None:
    """Build the package, and print its path."""
    click.echo(images.build_package())


@main.command(name="list")
def list_sites() -> None:
    """Show all sites, including those that an aborted test left behind."""
    for directory in sorted(STATE.glob("*")):
        states = (f"{n.name}={'on' if n.is_on else 'off'}" for n in Site(directory.name).nodes)
        click.echo(" ".join([directory.name, *states]))


@main.command(context_settings=_PASS_THROUGH)
@click.argument("node")
@click.argument("command", nargs=-1)
@click.pass_obj
def run(site: Site, node: str, command: tuple[str, ...]) -> None:
    """Run COMMAND, or a shell, as root on NODE. The NODE "client" is outside the cluster."""
    argv = ("env", f"TERM={os.environ.get('TERM', 'dumb')}", *(command or ("bash",)))
    line = site.client_command(*argv) if node == "client" else site[node].command(*argv)
    os.execvp(line[0], line)


@main.command()
@click.argument("action", type=click.Choice(["power-off", *FAULTS, "partition"]))
@click.argument("nodes", nargs=-1, required=True)
@click.pass_obj
def fault(site: Site, action: str, nodes: tuple[str, ...]) -> None:
    """Inject or end a fault. A partition separates NODES from the other nodes."""
    targets = [site[name] for name in nodes]
    if action == "partition":
        site.partition(*nodes)
    elif action == "power-off":
        site.power_off(targets)
    else:
        site.each(FAULTS[action], targets)


@main.command()
@click.argument("action", type=click.Choice([*DISK_FAULTS, "restore"]))
@click.argument("node")
@click.argument("path")
@click.pass_obj
def disk(site: Site, action: str, node: str, path: str) -> None:
    """Inject a fault into the disk that NODE mounts at PATH.

    "restore" cuts the node's power, and returns the disk to its last snapshot.
    """
    disks = site[node].disks
    if path not in disks:
        raise LabError(f"{node} has no disk at {path}; choose one of {', '.join(disks)}")
    if action == "restore":
        site[node].restore_snapshot(path)
    else:
        DISK_FAULTS[action](disks[path])


@main.command()
@click.pass_obj
def heal(site: Site) -> None:
    """End all faults."""
    site.heal()


@main.command()
@click.argument("suffix")
@click.pass_obj
def publish(site: Site, suffix: str) -> None:
    """Offer the checkout as an upgrade, with SUFFIX (such as +1) appended to its version."""
    site.publish(images.build_package(suffix))


@main.command()
@click.pass_obj
def down(site: Site) -> None:
    """Remove the nodes and their disks."""
    site.remove()


if __name__ == "__main__":
    try:
        main(prog_name="python -m tests.integration.install")
    except LabError as error:
        raise SystemExit(f"error: {error}") from error
