"""Finds the proxies and poolers that hold back a group's clients for a planned move (rule 33.7)."""

from hamgr.config.probes import listens_on, uses_vips_of
from hamgr.config.schema import Config, Service
from hamgr.drivers.protocols import as_proxy
from hamgr.drivers.settings import QuiescedGroup, QuiesceUse
from hamgr.model.spec import DENSE_NODES_MAX
from hamgr.model.types import SECOND, Duration, GroupName

MARGIN: Duration = 5 * SECOND
"""The time for commands and messages, in addition to the time that the clients get."""


def quiesced_groups(config: Config, name: GroupName, service: Service) -> tuple[QuiescedGroup, ...]:
    """Return the groups whose clients pass through a service of the group `name`."""
    driver = service.driver_class
    if service.settings is None or (use := as_proxy(driver).quiesce_use(service.settings)) is None:
        return ()
    if use.database_group:
        return pooled_group(config, use)
    offer = driver.offer(service.settings)
    found = []
    for owner, group in config.group.items():
        if uses_vips_of(config, name, owner):
            hosts = (vip.address.ip for vip in group.vips)
            if vips := tuple(str(host) for host in hosts if listens_on(offer, host)):
                found.append(QuiescedGroup(name=owner, timeout=use.timeout, vips=vips))
    return tuple(found)


def pooled_group(config: Config, use: QuiesceUse) -> tuple[QuiescedGroup, ...]:
    """Return the group behind a pooler, or nothing unless it exists and has a holder."""
    if (group := config.group.get(use.database_group)) is None or group.mode == "clone":
        return ()
    vips = tuple(str(vip.address.ip) for vip in group.vips if not vip.address.is_link_local)
    offers = (
        (each.driver, each.driver_class.offer(each.settings))
        for each in group.service
        if each.settings is not None
    )
    database = QuiescedGroup(
        name=use.database_group,
        timeout=use.timeout,
        vips=vips,
        is_pooled=True,
        ports=tuple((driver, offer.port) for driver, offer in offers if offer.is_database),
        issuers=tuple(
            each.name
            for each in group.service
            if each.settings is not None
            and each.driver_class.offer(each.settings).has_issued_certificate
        ),
        nodes=group.nodes,
        hosts=tuple(
            (name, vips[0] if vips else str(address))
            for name, node in config.node.items()
            if name in group.nodes
            for address in node.addresses[use.ring - 1 : use.ring]
        ),
        ring=use.ring,
        is_sparse=len(config.node) > DENSE_NODES_MAX,
    )
    return (database,)


def _uses(config: Config) -> list[QuiescedGroup]:
    return [
        each
        for name, group in config.group.items()
        for service in group.service
        for each in quiesced_groups(config, name, service)
    ]


def client_rings(config: Config) -> dict[GroupName, tuple[int, ...]]:
    """Return the rings, counted from 0, on which poolers reach each group that has no VIP."""
    rings: dict[GroupName, set[int]] = {}
    if any(len(node.addresses) > 1 for node in config.node.values()):
        for each in _uses(config):
            if each.hosts and not each.vips:
                rings.setdefault(each.name, set()).add(each.ring - 1)
    return {name: tuple(sorted(each)) for name, each in rings.items()}


def quiesce_timeouts(config: Config) -> dict[GroupName, Duration]:
    """Return `GroupSpec.quiesce_timeout` for the groups that have one."""
    uses = _uses(config)
    # Poolers are paused after the node's proxies have drained, whichever group those serve.
    draining = max((each.timeout for each in uses if not each.is_pooled), default=0)
    timeouts: dict[GroupName, Duration] = {}
    for each in uses:
        limit = each.timeout + (draining if each.is_pooled else 0) + MARGIN
        timeouts[each.name] = max(timeouts.get(each.name, 0), limit)
    return timeouts
