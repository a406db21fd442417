"""The option --ssh of the commands that set up other machines."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager

import click

from hamgr.admin.provision.files import ProvisionError
from hamgr.admin.provision.remote import Remote, remote
from hamgr.cli import screen
from hamgr.cli.options import with_options

ssh_options = with_options(
    click.option("--ssh", is_flag=True, help="Run `hamgr join` with ssh, and write no bundle."),
    click.option(
        "--ssh-user",
        metavar="USER",
        help="Log in as root, or as this user with sudo. It implies --ssh. Default: yourself.",
    ),
)


@contextmanager
def checked_machines(
    addresses: Mapping[str, str], user: str | None, check: Callable[[Remote], None] | None = None
) -> Iterator[list[Remote]]:
    """Log in to each node and yield them. Raises ProvisionError with the faults of all nodes."""
    with ExitStack() as stack:
        machines = [stack.enter_context(remote(*each, user)) for each in addresses.items()]
        errors = []
        for machine in machines:
            screen.echo(f"checking {machine.name}")
            try:
                machine.log_in(_ask_password)
                if check is not None:
                    check(machine)
            except ProvisionError as error:
                errors.append(str(error))
        if errors:
            remedy = "nothing was changed; correct that, then repeat this command"
            raise ProvisionError("\n".join((*errors, remedy)))
        yield machines


def join_machine(machine: Remote, bundle: str) -> None:
    """Make a machine a node. Raises ProvisionError."""
    screen.echo(f"joining {machine.name}")
    try:
        machine.join(bundle)
    except ProvisionError as error:
        raise ProvisionError(f"{error}\nrepeat this command to continue") from None


def _ask_password(node: str) -> str | None:
    if not screen.is_interactive():
        return None
    return str(click.prompt(f"Password for sudo on {node}", hide_input=True))
