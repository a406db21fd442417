"""`hamgr init`, `join`, `bundle` and `certificate`: set up nodes and renew their certificates.

`hamgr.admin.provision.node` is imported on first use, because it loads the cryptography library.
"""

import math
import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hamgr.admin.provision import bundle as bundles
from hamgr.admin.provision import config_text, files, host, zookeeper
from hamgr.admin.provision.config_text import DEFAULT_NAME, ExistingEnsemble, NodeEntry
from hamgr.admin.provision.files import PRIVATE, PUBLIC, Changes, ProvisionError
from hamgr.cli import screen
from hamgr.cli.backup import parse_time, time_option
from hamgr.cli.node import bundle_option, node_changes
from hamgr.cli.options import EXIT_REFUSED, EXIT_UNKNOWN, assignments, run_dir_option, with_options
from hamgr.cli.ssh import checked_machines, join_machine, ssh_options
from hamgr.client.agent import RUN_DIR, AgentRefused
from hamgr.config.load import digest, host_names, parse
from hamgr.config.schema import Config
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, client_context, expiry_dates, read_password
from hamgr.options.values import TimeSpan

_RECOVERY_OPTIONS = (
    "old_site_down",
    "accept_version",
    "accept_former_files",
    "keep_passwords",
    "rehearse",
    "backup",
    "to",
    "as_of",
)
_JOIN_TIMEOUT_S = 120
_SYSTEM_ROOT = Path("/")
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_ACCESS_FILES = {
    "ca_file": (files.EXTERNAL_CA, PUBLIC),
    "cert_file": (files.EXTERNAL_CERTIFICATE, PUBLIC),
    "key_file": (files.EXTERNAL_KEY, PRIVATE),
    "password_file": (files.PASSWORD, PRIVATE),
}
"""Where the files for an existing ensemble are installed, by their key in [zookeeper]."""

_as_option = click.option(
    "--as",
    "wanted",
    metavar="NODE",
    help="The node that this machine is. By default, the host name or an address decides.",
)
_root_option = click.option(
    "--root",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=_SYSTEM_ROOT,
    help="Use the files below this directory instead of /, and leave the units alone.",
)
_no_start_option = click.option(
    "--no-start", is_flag=True, help="Write the files, but do not enable or start the units."
)


def _node_entry(text: str) -> NodeEntry:
    name, _, addresses = text.partition("=")
    if not name.strip() or not addresses.strip():
        raise click.BadParameter(f'"{text}" is not NAME=ADDRESS; write it as n1=10.0.0.11')
    return NodeEntry(name.strip(), tuple(part.strip() for part in addresses.split(",")))


def parse_nodes(_: click.Context, option: click.Parameter, texts: Sequence[str]) -> list[NodeEntry]:
    """Convert the values of --node or --witness. Raises click.BadParameter."""
    return [_node_entry(text)._replace(witness=option.name == "witnesses") for text in texts]


def parse_interval(_: click.Context, __: click.Parameter, text: str | None) -> TimeSpan | None:
    """Convert the value of --timing. Raises click.BadParameter."""
    if text is None or text in config_text.PRESETS:
        return config_text.PRESETS.get(text or "")
    try:
        return TimeSpan.parse(text)
    except ValueError:
        raise click.BadParameter(
            f'"{text}" is not {", ".join(config_text.PRESETS)} or an interval such as 250ms'
        ) from None


def _version_time(
    context: click.Context, option: click.Parameter, text: str | None
) -> float | None:
    return None if text is None else parse_time(context, option, text) or math.inf


node_options = with_options(
    click.option(
        "--node",
        "nodes",
        multiple=True,
        metavar="NAME=ADDRESS",
        callback=parse_nodes,
        help="A node and its address. Repeat it for each node. For several heartbeat rings, "
        "separate the addresses with commas.",
    ),
    click.option(
        "--witness",
        "witnesses",
        multiple=True,
        metavar="NAME=ADDRESS",
        callback=parse_nodes,
        help="A further node that only votes.",
    ),
)


@click.command()
@click.option("--name", help=f"Name of the cluster and of its group.  [default: {DEFAULT_NAME}]")
@node_options
@click.option(
    "--vip", "vips", multiple=True, metavar="ADDRESS/PREFIX", help="A VIP. It can be repeated."
)
@click.option(
    "--from-file",
    type=_FILE,
    help="Take the cluster from this configuration file, and add the keys that it lacks.",
)
@click.option(
    "--timing",
    "interval",
    metavar="PRESET",
    callback=parse_interval,
    help="`bare-metal` (heartbeats every 100 ms), `virtual-machine` (500 ms), `emulated` (2 s), or "
    "an interval such as `250ms`. The default depends on whether this is a virtual machine.",
)
@click.option(
    "--zookeeper",
    "connect_string",
    metavar="HOST:PORT,...[/CHROOT]",
    help="Use this existing ensemble instead of running ZooKeeper on the nodes.",
)
@click.option(
    "--zookeeper-ca", "ca_file", type=_FILE, help="Its CA certificate, which enables TLS."
)
@click.option("--zookeeper-cert", "cert_file", type=_FILE, help="A client certificate for it.")
@click.option("--zookeeper-key", "key_file", type=_FILE, help="The key of that certificate.")
@click.option("--zookeeper-user", "user", metavar="USER", help="A SASL user, which enables ACLs.")
@click.option(
    "--zookeeper-password-file", "password_file", type=_FILE, help="The password of that user."
)
@click.option(
    "--from-backup",
    metavar="REPOSITORY",
    help="Recover the application of a lost site. --vip gives it another address.",
)
@click.option(
    "--set",
    "further",
    multiple=True,
    metavar="KEY=VALUE",
    callback=assignments,
    help="With --from-backup: set a key of the [app] table, such as backup.s3_region=eu-west-1.",
)
@time_option(required=False)
@click.option(
    "--as-of",
    metavar="TIME",
    callback=_version_time,
    help="Read a versioned bucket as it was then, or `latest`. Default: 15 minutes after --to.",
)
@click.option(
    "--backup",
    metavar="REPOSITORY",
    help="An empty place for a copy of the old repository, and for backups with a new passphrase.",
)
@click.option("--rehearse", is_flag=True, help="Only start an isolated copy on a spare machine.")
@click.option("--old-site-down", is_flag=True, help="Confirm that the lost site will stay down.")
@click.option(
    "--keep-passwords",
    is_flag=True,
    help="With --backup: leave the users' passwords and API keys valid, even if they were stolen.",
)
@click.option("--accept-version", is_flag=True, help="Recover with another version installed.")
@click.option(
    "--accept-former-files",
    is_flag=True,
    help="Recover a lost survivor that had backed up only its database, or only its files.",
)
@ssh_options
@bundle_option
@_as_option
@_root_option
@_no_start_option
def init(
    from_backup: str | None,
    further: dict[str, Any],
    **options: Any,
) -> None:
    """Create a cluster, with this machine as its first node.

    The command writes the configuration, the cluster key, certificates and the settings of a
    secured ZooKeeper server to /etc/hamgr. It then starts the units and writes a bundle for `hamgr
    join`. With --ssh, it checks the other nodes first, joins them, and waits until the cluster has
    formed. On a terminal, it asks for what no option gives. Without a VIP, there is no group yet.

    With --from-backup, it then installs the application that the repository has, with its latest
    data. It needs only the repository's credentials and the passphrase. With --backup, it only
    reads the old repository, and replaces the secrets and the users' passwords; --to then selects
    the data and the configuration from before a break-in.

    The command can be repeated, and never replaces a key or data. Without options on a configured
    node, it updates the ZooKeeper server's files from the configuration.

    Exit status: 0 done; 1 refused or failed; 3 not finished, so repeat the command.
    """
    recovery = {name: options.pop(name) for name in _RECOVERY_OPTIONS}
    if from_backup is None:
        if further or any(recovery.values()):
            raise click.UsageError("--set and the options of a recovery need --from-backup")
        _create_cluster(**options)
        return
    from hamgr.admin.provision import node as setup
    from hamgr.cli.lost_site import RecoveryOptions, recover_site

    vips = options.pop("vips")
    if vips[1:] or options["from_file"] or options["no_start"] or options["root"] != _SYSTEM_ROOT:
        raise click.UsageError("--from-backup takes one --vip, and no --from-file or --no-start")

    def create(name: str) -> bool:
        # An earlier attempt, or the recovery of another application, may have formed the cluster.
        if os.path.exists(files.CONFIG) and (
            not options["nodes"] or setup.in_use(Changes(_SYSTEM_ROOT)).app
        ):
            return True
        options["name"] = options["name"] or name
        if not (options["nodes"] or options["witnesses"]):
            options["nodes"] = [NodeEntry(host_names()[-1], (host.main_address(),))]
            options["ssh"] = True  # There is no machine to join, so no bundle is written.
        return _create_cluster(**options, vips=None)

    keys = {**further, "backup.repository": from_backup} | ({"address": vips[0]} if vips else {})
    recover_site(keys, create, RecoveryOptions(**recovery))


def _create_cluster(
    name: str | None,
    nodes: list[NodeEntry],
    witnesses: list[NodeEntry],
    vips: Sequence[str] | None,
    from_file: Path | None,
    interval: TimeSpan | None,
    connect_string: str | None,
    ssh: bool,
    ssh_user: str | None,
    destination: Path,
    wanted: str | None,
    root: Path,
    no_start: bool,
    **access: Any,
) -> bool:
    """Return whether all nodes have joined. With `vips` None, the cluster gets no group."""
    from hamgr.admin.provision import node as setup

    changes = Changes(root)
    ssh = ssh or bool(ssh_user)
    is_live = not no_start and root == _SYSTEM_ROOT
    if ssh and not is_live:
        raise click.UsageError("--ssh starts all nodes, so it excludes --root and --no-start")
    describes_cluster = bool(name or nodes or witnesses or vips)
    if from_file and describes_cluster:
        raise click.UsageError("--from-file replaces --name, --node, --witness and --vip")
    with _refusals():
        ensemble = _existing_ensemble(changes, connect_string, access)
        own_file = changes.locate(files.CONFIG)
        if from_file:
            text = config_text.complete(
                files.read_text(from_file), str(from_file), interval, ensemble
            )
            config = _validated_file(text, from_file)
        elif describes_cluster or ensemble or interval or changes.read(files.CONFIG) is None:
            text = _composed(
                name, [*nodes, *witnesses], vips or (), asks_vip=vips == () and not ssh
            )
            if is_live and not ssh and not nodes and screen.is_interactive():
                ssh = click.confirm("Join the other nodes with ssh?", default=True)
            text = config_text.complete(
                text, "the options", interval or _default_interval(), ensemble
            )
            config = config_text.validated(text, None)
        else:
            text, config = setup.installed(changes)
        local = host.local_node(config, wanted)
        in_place = from_file is not None and from_file.resolve() == own_file.resolve()
        setup.create_cluster(changes, local, text, config, in_place=in_place)
        bundle = bundles.collect(changes, changes.require(files.CONFIG), config)
        others = {node: str(each.addresses[0]) for node, each in config.node.items()}
        del others[local]
        if not ssh:
            bundles.check_destination(destination)
        if _is_new_node(root):
            _check_hooks(config, local)
            _check_adoption(config, local)
        if ensemble is not None and is_live:
            _try_ensemble(config, access, is_new=config.cluster.key_file in changes.pending)
        if ssh:
            host.check(config, local)
            shared = bundles.encode(bundle)
            with checked_machines(others, ssh_user, lambda m: m.join(shared, "--check")) as found:
                _write(changes, config, local, no_start)
                _warn(text, config)
                _start(changes, config, local, no_start)
                for machine in found:
                    join_machine(machine, shared)
            with node_changes(RUN_DIR, _JOIN_TIMEOUT_S, yes=True) as cluster:
                cluster.wait_for_nodes()
            screen.echo(f"cluster {config.cluster.name} runs on {', '.join(config.node)}")
            return True
        _write(changes, config, local, no_start)
        bundles.save(bundle, destination)
        screen.echo(f"wrote {destination}")
        _warn(text, config)
        _start(changes, config, local, no_start)
    if others:
        screen.echo(
            f"Next, copy {destination} to {', '.join(others)} and run `hamgr join "
            f"{shlex.quote(destination.name)}` there. The bundle gives root access to all nodes, "
            "so delete every copy afterwards."
        )
    return not others


@click.command()
@click.argument("file", type=click.Path(allow_dash=True, path_type=Path))
@click.option("--check", is_flag=True, help="Only test whether this machine can join.")
@_as_option
@_root_option
@_no_start_option
def join(file: Path, check: bool, wanted: str | None, root: Path, no_start: bool) -> None:
    """Make this machine a node of the cluster that the bundle FILE describes.

    `hamgr init` and `hamgr bundle` write the bundle. If FILE is `-`, it is read from standard
    input. The command installs the configuration and the keys, issues this node's certificate and
    starts the units. It can be repeated, and never replaces a key, a configuration or data.

    With a bundle that `hamgr node` wrote for this node, the command does replace an older
    configuration and a certificate for other addresses. It then waits until the node and its
    ZooKeeper server have their votes.

    Exit status: 0 done; 1 refused or failed; 3 not finished, so repeat the command.
    """
    from hamgr.admin.provision import node as setup

    changes = Changes(root)
    with _refusals():
        data = sys.stdin.buffer.read() if str(file) == "-" else bundles.read(file)
        bundle = bundles.decode(data, str(file))
        offered = config_text.validated(bundle.configuration, f"the configuration in {file}")
        local = host.local_node(offered, wanted)
        config = setup.join(changes, local, bundle, offered)
        admission = (
            bundle.admission if bundle.admission and bundle.admission.node == local else None
        )
        is_new = _is_new_node(root)
        is_live = not no_start and root == _SYSTEM_ROOT
        if (check or admission) and is_live:
            host.check(config, local)
        if is_new:
            _check_memory(config, local)
        if check:
            screen.echo(f"this machine can join as {local}")
            return
        if admission and is_live:
            for path, unit in ((files.APPLIED, host.AGENT_UNITS[-1]), (files.MYID, zookeeper.UNIT)):
                if path in changes.pending:
                    host.stop(unit)
        _write(changes, config, local, no_start)
        if is_new:  # The check needs the secrets from the bundle.
            _check_adoption(config, local)
        if digest(config) != digest(offered):
            screen.echo(f"kept {changes.locate(files.CONFIG)}, which differs from the bundle")
        _start(changes, config, local, no_start)
    if admission is None:
        screen.echo("When all nodes have joined, check the cluster with `hamgr status`.")
    elif is_live:
        with node_changes(RUN_DIR, _JOIN_TIMEOUT_S, yes=True) as cluster:
            cluster.admit(admission)
        screen.echo(f"{local} has joined. `hamgr status` shows when its services are ready.")
    else:
        screen.echo("The node gets its votes when you repeat this command on it without options.")


@click.command()
@click.argument(
    "file", type=click.Path(dir_okay=False, path_type=Path), default=bundles.DEFAULT_FILE
)
@run_dir_option
@_root_option
def bundle(file: Path, run_dir: Path, root: Path) -> None:
    """Write a bundle for `hamgr join` to FILE, which defaults to hamgr.bundle.

    Any node can write it. It contains the applied configuration, the cluster key, the key of
    the cluster's CA, and the secrets for ZooKeeper, fence devices and services. Delete it after
    use.

    Exit status: 0 written; 1 failed.
    """
    from hamgr.admin.provision import node as setup

    changes = Changes(root)
    with _refusals():
        # This node's file is outdated if a change was applied from another node.
        applied = _applied(run_dir) if root == _SYSTEM_ROOT else None
        bundles.save(bundles.collect(changes, *(applied or setup.installed(changes))), file)
    screen.echo(f"wrote {file}; it gives root access to all nodes, so delete it after use")


@click.group()
def certificate() -> None:
    """Renew the certificates that `hamgr init` and `hamgr join` have issued.

    Exit status: 0 done; 1 refused or failed; 3 done, but ZooKeeper is not serving yet.
    """


@certificate.command()
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=1825,
    show_default=True,
    help="Validity of the new certificate.",
)
@click.option("--no-restart", is_flag=True, help="Do not restart this node's ZooKeeper server.")
@_as_option
@_root_option
def renew(days: int, no_restart: bool, wanted: str | None, root: Path) -> None:
    """Renew this node's certificate and restart its ZooKeeper server.

    Run the command on one node at a time. It refuses if the restart would cost the ensemble its
    quorum, and returns when the server is serving again. No group moves.

    Exit status: 0 renewed; 1 refused or failed; 3 renewed, but the server is not serving yet.
    """
    from hamgr.admin.provision import authority
    from hamgr.admin.provision import node as setup

    changes = Changes(root)
    with _refusals():
        _, config = setup.installed(changes)
        local = host.local_node(config, wanted)
        if root == _SYSTEM_ROOT:
            host.check_addresses(config, local)
        server = None if no_restart or root != _SYSTEM_ROOT else zookeeper.server_id(config, local)
        with authority.locked(changes, config):
            setup.renew(changes, local, config, timedelta(days=days))
            if server:
                host.check_restart_is_safe(config, server)
            for location in changes.write():
                screen.echo(f"wrote {location}")
        (expiry,) = expiry_dates(str(changes.locate(files.NODE_IDENTITY)))
        screen.echo(f"the certificate of {local} is valid until {expiry:%Y-%m-%d}")
        if root == _SYSTEM_ROOT:
            host.reload_agent()
        if server and not host.restart_server(config, server):
            screen.fail(
                f"restarted {zookeeper.UNIT}, but it is not in a quorum; if the certificates of "
                "other nodes have expired, renew them too; otherwise read its journal",
                EXIT_UNKNOWN,
            )
    if server:
        screen.echo(f"restarted {zookeeper.UNIT}, which is serving again")


@contextmanager
def _refusals() -> Iterator[None]:
    from hamgr.adapters.certificates import CertificateError

    try:
        yield
    except (ProvisionError, SecretFileError, CertificateError) as error:
        for line in str(error).splitlines():
            screen.echo(line, err=True)
        sys.exit(EXIT_REFUSED)


def _default_interval() -> TimeSpan:
    return config_text.PRESETS["virtual-machine" if host.is_virtual_machine() else "bare-metal"]


def _composed(
    name: str | None, nodes: list[NodeEntry], vips: Sequence[str], *, asks_vip: bool
) -> str:
    """Return the configuration that the options describe, asking for what they omit."""
    if not screen.is_interactive():
        if not nodes:
            raise click.UsageError("give each node as --node NAME=ADDRESS, or use --from-file")
        return config_text.compose(name or DEFAULT_NAME, nodes, vips)
    if not nodes:
        name = name or click.prompt("Cluster name", default=DEFAULT_NAME)
        click.echo(
            "Enter each node as NAME=ADDRESS, including this one. An empty line ends the list."
        )
        while entry := _ask_node(f"Node {len(nodes) + 1}", optional=bool(nodes)):
            nodes.append(entry)
        if len(nodes) == 2 and (entry := _ask_node("Witness (only votes)", optional=True)):
            nodes.append(entry._replace(witness=True))
    if asks_vip and not vips:
        question = "VIP, such as 10.0.0.100/24 (empty for none)"
        vips = click.prompt(question, default="", show_default=False).split()
    return config_text.compose(name or DEFAULT_NAME, nodes, vips)


def _ask_node(question: str, *, optional: bool) -> NodeEntry | None:
    entry: NodeEntry | None = click.prompt(
        question,
        default="" if optional else None,
        show_default=False,
        value_proc=lambda text: _node_entry(text) if text else None,
    )
    return entry


def _validated_file(text: str, source: Path) -> Config:
    """Validate a completed file. Its line numbers differ from those of the source."""
    try:
        return config_text.validated(text, None)
    except ProvisionError as error:
        lines = (f"{source}: {line}" for line in str(error).splitlines())
        raise ProvisionError("\n".join(lines)) from None


def _existing_ensemble(
    changes: Changes, connect_string: str | None, access: dict[str, Any]
) -> ExistingEnsemble | None:
    """Return the ensemble that the options describe, and add copies of its files to `changes`."""
    given = {key: str(value) for key, value in access.items() if value is not None}
    if connect_string is None:
        if given:
            raise click.UsageError("the --zookeeper-* options need --zookeeper")
        return None
    if "ca_file" in given:
        client_context(given["ca_file"], given.get("cert_file"), given.get("key_file"))
    if "password_file" in given:
        read_password(given["password_file"])
    servers, _, chroot = connect_string.partition("/")
    settings: dict[str, object] = {"chroot": f"/{chroot}"} if chroot else {}
    for key, (path, mode) in _ACCESS_FILES.items():
        if key in given:
            text = files.read_text(Path(given[key]))
            changes.create(path, text, mode)
            if changes.read(path) != text:
                raise ProvisionError(
                    f"{changes.locate(path)} exists and differs from {given[key]}, so nothing "
                    "was changed",
                    "replace or remove it yourself",
                )
            settings[key] = path
    if "user" in given:
        settings |= {"user": given["user"], "set_acls": True}
    return ExistingEnsemble(tuple(server.strip() for server in servers.split(",")), settings)


def _try_ensemble(config: Config, access: dict[str, Any], *, is_new: bool) -> None:
    """Log in to an existing ensemble with the given files, which are not installed yet."""
    from hamgr.client.zookeeper import ZooKeeperUnavailable, has_records

    sources = {key: str(value) for key, value in access.items() if value is not None}
    try:
        is_taken = has_records(replace(config, zookeeper=replace(config.zookeeper, **sources)))
    except ZooKeeperUnavailable as error:
        raise ProvisionError(
            f"{error}\nnothing was written",
            "correct the --zookeeper options, or use --no-start to skip this check",
        ) from None
    if is_taken and is_new:
        raise ProvisionError(
            f"the ensemble already holds a cluster named {config.cluster.name}",
            "use `hamgr join` to become one of its nodes, or choose another name or chroot",
        )


def _applied(run_dir: Path) -> tuple[str, Config] | None:
    """Return the configuration that the cluster uses, or None if that is unknown."""
    from hamgr.admin.changes.configuration import ConfigClient, StateUnknown

    try:
        parsed = ConfigClient(run_dir, Path(files.CONFIG)).read().parsed
    except (StateUnknown, AgentRefused):
        return None
    return None if parsed.config is None else (parsed.text, parsed.config)


def _warn(text: str, config: Config) -> None:
    for warning in parse(text).warnings:
        # A new cluster normally has no group until `hamgr app install`.
        if config.group or warning.key != "group":
            screen.echo(f"warning: {warning.key}: {warning.text}", err=True)
    if config.zookeeper.ca_file is None or not config.zookeeper.set_acls:
        screen.echo(
            "warning: without TLS and ACLs, other clients of ZooKeeper can disrupt the cluster, "
            "and `hamgr doctor` fails; see docs/how-to/secure-zookeeper.md",
            err=True,
        )


def _is_new_node(root: Path) -> bool:
    return root == _SYSTEM_ROOT and not os.path.exists(files.APPLIED)


def _check_memory(config: Config, local: NodeName) -> None:
    """Refuse a machine that would run out of memory once it has users. Raises ProvisionError."""
    from hamgr.adapters.machine import read_machine
    from hamgr.config.sizing import missing_memory

    for problem in missing_memory(config, local, read_machine()):
        raise ProvisionError(f"{problem}", "after a change of the settings, write a new bundle")


def _check_hooks(config: Config, local: NodeName) -> None:
    """Refuse a hook whose script starts work that could run on two nodes. Raises ProvisionError."""
    from hamgr.agent.reconfigure.config_test import escaping_hooks

    if errors := escaping_hooks(config, local):
        raise ProvisionError("\n".join(sorted(errors)))


def _check_adoption(config: Config, local: NodeName) -> None:
    """Show what the agent will change in a running database. Raises ProvisionError."""
    from hamgr.agent.reconfigure.config_test import examine_adoption

    found = examine_adoption(config, local)
    for note in found.notes:
        screen.echo(note)
    if found.errors:
        raise ProvisionError("\n".join(("the database cannot be adopted:", *found.errors)))


def _write(changes: Changes, config: Config, local: NodeName, no_start: bool) -> None:
    if not no_start and changes.root == _SYSTEM_ROOT:
        host.check(config, local)
    screen.echo(
        f"node {local} of cluster {config.cluster.name}, with heartbeats every "
        f"{config.heartbeat.interval}"
    )
    for location in changes.write():
        screen.echo(f"wrote {location}")
    if not changes.pending:
        screen.echo("all files are up to date")


def _start(changes: Changes, config: Config, local: NodeName, no_start: bool) -> None:
    units = (*host.units(config, local), *host.monitoring_units(config, local))
    if no_start or changes.root != _SYSTEM_ROOT:
        screen.echo(f"to start the node, run `systemctl enable --now {' '.join(units)}`")
        return
    changed = not changes.pending.keys().isdisjoint((files.ZOO_CFG, files.JAAS))
    outdated = changed and host.is_active(zookeeper.UNIT)
    if config.applications:
        host.set_up_applications()
    host.start(units)
    screen.echo(f"enabled and started {', '.join(units)}")
    if outdated:
        screen.echo(
            f"the settings of ZooKeeper have changed; run `systemctl restart {zookeeper.UNIT}` on "
            "one node at a time"
        )
