"""Derives the probes, and the other requirements of a healthy cluster, from the configuration."""

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain, product

from hamgr.config.apps.application import FILES_JOB
from hamgr.config.apps.table import RETURNING
from hamgr.config.schema import Config, Group, Service, Vip
from hamgr.drivers import registry
from hamgr.drivers.checks.settings import ProbePlan
from hamgr.drivers.protocols import as_proxy
from hamgr.drivers.settings import Offer
from hamgr.model.probes import (
    ZOOKEEPER_INTERVAL_S,
    Expectations,
    ExpectedApplication,
    ProbeKind,
    Target,
)
from hamgr.model.spec import MANDATORY
from hamgr.model.types import SECOND, GroupName, NodeName
from hamgr.options.issues import Issues, closest_match
from hamgr.options.secrets import SecretFileError, resolve_path
from hamgr.options.values import Address

MOVE_AFTER_MIN = 5 * SECOND
VIPS_MAX = 64
"""The groups share this number of probed VIPs, which bounds the broadcasts and the status."""


def probe_plan(config: Config) -> ProbePlan:
    """Return what the agents probe, and what `hamgr status` requires."""
    targets = list(_targets(config))
    off = config.probes.disable
    access = config.zookeeper
    disabled = [each.name for each in targets if each.name in off or each.kind in off]
    offers = {
        (name, service.name): _offer(service)
        for name, group in config.group.items()
        for service in group.service
    }
    alerts = config.alerts.urls_file or config.alerts.command
    hosts = {str(each) for name, node in config.node.items() for each in (name, *node.addresses)}
    own = {"", *(app.files for app in config.applications.values())}
    return ProbePlan(
        expected=Expectations(
            targets=tuple(each for each in targets if each.name not in disabled),
            disabled=tuple(disabled),
            unprobed_vips=sum(len(group.vips) for group in config.group.values())
            - sum(each.kind is ProbeKind.ARP for each in targets),
            has_external_zookeeper=any(each.host not in hosts for each in config.cluster.zookeeper),
            databases=tuple(key for key, offer in offers.items() if offer.is_database),
            backups=tuple(key for key, offer in offers.items() if offer.has_backups),
            balancers=tuple(key for key, offer in offers.items() if offer.is_balancer),
            replicated_files=tuple(key for key, offer in offers.items() if offer.has_copies),
            unsaved_files=tuple(key for key, each in offers.items() if each.mount_point not in own),
            needs=_needs(config),
            applications=tuple(_applications(config)),
            pinned_to=config.stored.pinned_to,
            needs_web=bool(
                alerts or config.consul.url or config.datadog.address or config.web.probe_listen
            ),
        ),
        nodes={name: group.nodes for name, group in config.group.items()},
        voters=tuple(name for name, node in config.node.items() if node.voter),
        rings={name: tuple(map(str, node.addresses)) for name, node in config.node.items()},
        checks=config.check,
        zookeeper_tls=(_path(access.ca_file), _path(access.cert_file), _path(access.key_file)),
        move_after_s=config.probes.move_after / SECOND,
        checks_membership=bool(config.cluster.zookeeper_ids),
    )


def service_certificates(config: Config, node: NodeName) -> tuple[str, ...]:
    """Return the certificate files with which a node serves clients."""
    files = [config.web.cert_file]
    for group in config.group.values():
        for service in group.service if node in group.nodes else ():
            files += _offer(service).certificates
    return tuple(dict.fromkeys(filter(None, files)))


def check_probes(config: Config, issues: Issues) -> None:
    """Check the [probes] table. The names of probes are known only if the rest is valid."""
    if 0 < config.probes.move_after < MOVE_AFTER_MIN:
        issues.error(("probes", "move_after"), 'is too short; write at least "5s", or "0s"')
    if issues.errors or not config.probes.disable:
        return
    names = [*ProbeKind, *(target.name for target in _targets(config))]
    for name in config.probes.disable:
        if name not in names:
            match = closest_match(name, names)
            hint = f'did you mean "{match}"?' if match else "`hamgr status --verbose` lists them"
            issues.error(("probes", "disable"), f'no probe is named "{name}"; {hint}')


def _path(file: str | None) -> str | None:
    """Resolve the name of a systemd credential, because workers lack the agent's environment."""
    with suppress(SecretFileError):
        return file and str(resolve_path(file))
    return file


def _offer(service: Service) -> Offer:
    return registry.resolve(service.effective_driver).offer(service.settings)


def _applications(config: Config) -> Iterator[ExpectedApplication]:
    checks = {name: group.status_checks for name, group in config.group.items()}
    for app in config.applications.values():
        groups = (each.partition("/")[0] for each in chain(*app.parts.values()))
        backup = [app.group("backup")] if app.backup else []
        yield ExpectedApplication(
            name=app.name,
            url=app.url,
            is_installed=app.is_installed,
            returning_to=app.old_server if app.state.stage == RETURNING else "",
            groups=tuple(dict.fromkeys((*groups, *backup))),
            backup_group="".join(backup),
            backup_job=FILES_JOB,
            backup_interval_s=app.backup.files_interval / SECOND if app.backup else 0,
            process_groups=tuple(app.process_groups),
            changed_revision=app.state.last_change.revision,
            changed_at=app.state.last_change.time,
            has_saved_files=bool(app.saved_directories),
            parts={
                part: (*subjects, *checks.get(subjects[0], ()))
                for part, subjects in app.parts.items()
            },
        )


def _needs(config: Config) -> dict[GroupName, tuple[GroupName, ...]]:
    direct = {name: list(_used_groups(group)) for name, group in config.group.items()}
    needs = {}
    for name in config.group:
        found = [name]
        for each in found:
            found += sorted((direct.keys() & direct[each]) - {*found})
        if found[1:]:
            needs[name] = tuple(found[1:])
    return needs


def _used_groups(group: Group) -> Iterator[GroupName]:
    yield from group.start_after
    yield from (each.group for each in group.colocate_with if each.score >= MANDATORY)
    for service in group.service:
        proxy = as_proxy(service.driver_class)
        if backends := proxy.backend_use(service.settings):
            yield backends.group
        if pool := proxy.quiesce_use(service.settings):
            yield pool.database_group


def _targets(config: Config) -> Iterator[Target]:
    for name, group in config.group.items():
        offers = list(_offers_at_vips(config, name)) if group.vips else []
        for vip in _probed_vips(config, name):
            host = vip.label.partition("/")[0]
            yield Target(kind=ProbeKind.ARP, group=name, host=host)
            yield Target(kind=ProbeKind.PING, group=name, host=host)
            ports = {
                each.port: each.is_balancer for each in offers if listens_on(each, vip.address.ip)
            }
            for port, is_proxy in ports.items():
                yield Target(
                    kind=ProbeKind.PORT, group=name, host=host, port=port, must_accept=is_proxy
                )
        if not any(uses_vips_of(config, name, other) for other in config.group):
            yield from _node_ports(config, name)
        if check := config.check.get(group.end_to_end_check):
            yield Target(
                kind=ProbeKind.CHECK,
                group=name,
                host=group.end_to_end_check,
                interval_s=check.interval / SECOND,
                timeout_s=check.timeout / SECOND,
                fall=check.fall,
            )
    for server in config.cluster.zookeeper:
        yield Target(
            kind=ProbeKind.ZOOKEEPER,
            host=server.host,
            port=server.port,
            interval_s=ZOOKEEPER_INTERVAL_S,
        )


def _probed_vips(config: Config, name: GroupName) -> list[Vip]:
    """Return a group's VIPs or, if there are too many, some that cover the most subnets."""
    vips = config.group[name].vips
    counts = [len(each.vips) for each in config.group.values()]
    if sum(counts) <= VIPS_MAX:
        return list(vips)
    one_per_subnet = {vip.address.network: vip for vip in vips}
    share = max(2, VIPS_MAX // sum(map(bool, counts)))
    return list(dict.fromkeys((*one_per_subnet.values(), *vips)))[:share]


def _node_ports(config: Config, name: GroupName) -> Iterator[Target]:
    """Yield the ports of a group whose clients connect to the nodes' own addresses."""
    group = config.group[name]
    for offer, node in product(map(_offer, group.service), group.nodes):
        usable = (each for each in config.node[node].addresses if not each.is_link_local)
        if host := next((str(each) for each in usable if listens_on(offer, each)), ""):
            app = config.application_behind_tls(node, offer.port)
            yield Target(
                kind=ProbeKind.PORT,
                group=name,
                host=host,
                port=app.port_for_peers(offer.port) if app else offer.port,
                node=node,
                must_accept=offer.is_balancer,
            )


def _offers_at_vips(config: Config, name: GroupName) -> Iterator[Offer]:
    for other, group in config.group.items():
        if uses_vips_of(config, other, name):
            yield from map(_offer, group.service)


def uses_vips_of(config: Config, name: GroupName, owner: GroupName) -> bool:
    """Return whether a group is the owner of VIPs, or has none and shares the owner's node."""

    def follows(first: GroupName, second: GroupName) -> bool:
        constraints = config.group[first].colocate_with
        return any(each.group == second and each.score >= MANDATORY for each in constraints)

    if config.group[name].vips:
        return name == owner
    return bool(config.group[owner].vips) and (follows(name, owner) or follows(owner, name))


def listens_on(offer: Offer, host: Address) -> bool:
    """Return whether a service accepts connections at an address."""
    address = ip_address(offer.address)
    is_wildcard = address.is_unspecified and address.version >= host.version
    return bool(offer.port) and (is_wildcard or address == host)
