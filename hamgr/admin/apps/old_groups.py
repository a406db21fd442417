"""The hand-written groups that `hamgr app adopt` replaces with an `[app]` table."""

from collections.abc import Sequence
from typing import Any

import tomlkit

from hamgr.admin.apps.secrets import AppError
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.apps.table import MARIADB, POSTGRESQL, StoredAdoption
from hamgr.config.diff import used_checks
from hamgr.config.expansion import generated_names
from hamgr.config.schema import Config, Group
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.model.types import GroupName, NodeName

_MOUNTS = ("shared-mount", "replicated-directory")


def find_groups(
    config: Config, named: Sequence[GroupName], node: NodeName
) -> tuple[StoredAdoption, dict[str, object]]:
    """Return what a conversion starts from, and the keys of the `[app]` table that follow from it.

    Both are empty if no group is named, and none has a web proxy. Raises AppError.
    """
    generated = generated_names(config)["group"]
    own = {
        name: group
        for name, group in config.group.items()
        if name in (named or [name]) and name not in generated and not _databases(group)
    }
    for name in {*named} - own.keys():
        raise AppError(f"{name} is unknown, generated or a database; omit it from --group")
    proxies = [
        (name, each.settings)
        for name, group in own.items()
        for each in group.service
        if each.driver in ("haproxy", "nginx") and each.settings.is_http and each.settings.listen
        if each.settings.backends.group in own
    ]
    if not (proxies or named):
        return StoredAdoption(), {}
    if len({settings.backends.group for _, settings in proxies}) != 1:
        raise AppError("name the groups of one application, including its proxy, with --group")
    (front, proxy), servers = proxies[0], proxies[0][1].backends.group
    pooled = (getattr(each.settings, "database_group", "") for each in own[servers].service)
    used = {*own[servers].start_after, *pooled} & config.group.keys()
    databases = [(name, each) for name in used for each in _databases(config.group[name])]
    if len(databases) != 1 or databases[0][1].driver not in (POSTGRESQL, MARIADB):
        raise AppError(f"{servers} must name one PostgreSQL or MariaDB group in start_after")
    ((database, service),) = databases
    groups = named or [
        name
        for name, group in own.items()
        if {name, *_targets(group)} & {servers, front} or database in group.start_after
    ]
    adoption = StoredAdoption(
        node=node,
        product=service.driver,
        port=service.settings.port,
        database_group=database,
        groups=tuple(groups),
    )
    fronts = [own[name] for name in groups if front in (name, *_targets(own[name]))]
    return adoption, {"nodes": [*own[servers].nodes], **_address_keys(config, fronts, proxy)}


def _databases(group: Group) -> list[Any]:
    return [each for each in group.service if each.driver_class.offer(each.settings).is_database]


def _targets(group: Group) -> list[GroupName]:
    return [each.group for each in group.colocate_with]


def _address_keys(config: Config, fronts: list[Group], proxy: Any) -> dict[str, object]:
    vips = [vip for group in fronts for vip in group.vips]
    has_more = any(group.routes or group.rules or group.virtual_mac for group in fronts)
    if vips[1:] or has_more or any(vip.interface for vip in vips):
        raise AppError("an [app] table has only one plain VIP; remove the other network settings")
    checks = [config.check[each.end_to_end_check] for each in fronts if each.end_to_end_check]
    host, port = parse_endpoint(proxy.listen)
    keys = {
        "address": vips and str(vips[0].address),
        "all_addresses": host in ("0.0.0.0", "::"),
        "hostname": checks and checks[0].host.partition(":")[0],
        "certificate": proxy.cert_file,
        "certificate_key": proxy.key_file,
    }
    ports = {"https_port": port, "http_port": proxy.redirect_port}
    return {key: value for key, value in keys.items() if value} | (
        ports if proxy.cert_file else {"http_port": port}
    )


def without_groups(text: str, config: Config, names: Sequence[GroupName], keep_mounts: bool) -> str:
    """Return a configuration without these groups, or with nothing of them but their mounts."""
    tree: Any = tomlkit.parse(without_stored(text))
    present = [name for name in names if name in config.group]
    for name in present:
        table = tree["group"][name].unwrap()
        del tree["group"][name]
        mounts = [each for each in table.get("service", ()) if each.get("driver") in _MOUNTS]
        if keep_mounts and mounts:
            kept = {key: table[key] for key in ("nodes", "mode") if key in table}
            plain = [{k: v for k, v in m.items() if not k.endswith("_checks")} for m in mounts]
            tree["group"][name] = kept | {"service": plain}
    others = {each for name in config.group.keys() - names for each in used_checks(config, name)}
    for check in {each for name in present for each in used_checks(config, name)} - others:
        if check in tree.get("check", ()):
            del tree["check"][check]
    return with_stored(tomlkit.dumps(tree), config.stored)
