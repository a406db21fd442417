"""Chooses the configuration that an agent starts with."""

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import reduce
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters.net.interfaces import foreign_copies
from hamgr.adapters.store import StoredConfiguration, load_configuration
from hamgr.config.diff import merge_configs, requires_cluster_restart
from hamgr.config.load import ParseResult, parse, read
from hamgr.config.network import group_networks
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.drivers.settings import PlaceholderSettings
from hamgr.model.types import SECOND, NodeName
from hamgr.options.issues import ConfigError, ConfigIssue

logger = logging.getLogger("hamgr.configuration")


@dataclass(frozen=True, kw_only=True)
class StartupConfig:
    """The configuration, node name and directories that an agent starts with."""

    config: Config
    text: str
    """The TOML source of `config`."""
    revision: int
    """The revision under which `config` was applied; 0 if it comes from the local file."""
    former: tuple[Config, ...]
    """Earlier configurations whose VIPs or services may still be on this node."""
    config_file: Path
    """The local file, which may differ from `config`."""
    node: NodeName
    run_dir: Path
    state_dir: Path

    @property
    def merged(self) -> Config:
        """The configuration plus the groups and services of earlier ones, which may still need
        stopping.
        """
        return reduce(merge_configs, self.former, self.config)


def load_startup_config(
    config_file: Path,
    identify_node: Callable[[Config], NodeName],
    run_dir: Path,
    state_dir: Path,
    *,
    files: bool,
    saved_in: Path | None = None,
) -> StartupConfig:
    """Load the configuration that was last applied on this node, or else the local file.

    The local file also takes precedence if it changes a setting that needs a cluster restart,
    because that is the only way to change such a setting. If `files` is true, the files and drivers
    that the local file refers to must exist.

    Otherwise, and in saved configurations, a placeholder replaces each missing or broken driver, so
    that the node can still clean up all other services and its VIPs.

    `saved_in` replaces `state_dir` as the source of the saved configuration.

    Raises ConfigError if neither configuration is valid, and OSError if the saved one cannot be
    read. With `files`, a new VIP that is an address of this node is such an error. Otherwise that
    VIP is left out, so that the cleanup does not remove the address.
    """
    saved = load_configuration(saved_in or state_dir)
    local = read(config_file, files=files, placeholders=not files)
    applied = parse(saved.document, placeholders=True) if saved.revision else local
    config, text, revision = _choose(config_file, local, applied, saved, identify_node)
    is_saved_replaced = saved.revision and not revision
    former_texts = (*saved.former, saved.document) if is_saved_replaced else saved.former
    parsed = (parse(former_text, placeholders=True).config for former_text in former_texts)
    former = tuple(each for each in parsed if each is not None)
    node = identify_node(config)
    if not revision:  # An applied revision has passed the same check.
        own = _own_addresses(config, former, node)
        if own and files:
            raise ConfigError(str(config_file), tuple(own.values()))
        config = _without_vips(config, own)
    for refusal in (applied if revision else local).refusals if files else ():
        logger.warning("%s", refusal)
    startup = StartupConfig(
        config=config,
        text=text,
        revision=revision,
        former=former,
        config_file=config_file,
        node=node,
        run_dir=run_dir,
        state_dir=state_dir,
    )
    for service in service_configs(startup.merged):
        if isinstance(service.settings, PlaceholderSettings):
            logger.error(
                "cannot manage service %s of group %s: %s; restart hamgr once the driver works",
                service.name,
                service.group,
                service.settings.error,
            )
    return startup


def _own_addresses(
    config: Config, former: Sequence[Config], node: NodeName
) -> dict[bytes, ConfigIssue]:
    """Return an error for each new VIP that hamgr would remove as a stray copy (rule 12.17)."""
    known = {
        vip.address.ip.packed for each in former for g in each.group.values() for vip in g.vips
    }
    groups = {vip: name for name, each in group_networks(config, node).items() for vip in each.vips}
    text = "is already an address of this node; choose another VIP, or remove that address"
    return {
        vip.packed: ConfigIssue(
            line=None, key=f"group.{groups[vip]}.vips", text=f"{vip.address} {text}"
        )
        for vip in foreign_copies(list(groups), config.address.lifetime // SECOND)
        if vip.packed not in known
    }


def _without_vips(config: Config, packed: Collection[bytes]) -> Config:
    groups = {
        name: replace(group, vips=tuple(v for v in group.vips if v.address.ip.packed not in packed))
        for name, group in config.group.items()
    }
    return replace(config, group=groups)


def _choose(
    config_file: Path,
    local: ParseResult,
    applied: ParseResult,
    saved: StoredConfiguration,
    identify_node: Callable[[Config], NodeName],
) -> tuple[Config, str, int]:
    """Return the configuration to start with, its text and its revision."""
    if not saved.revision or (applied.config is None and local.config is not None):
        if local.config is None:
            raise ConfigError(str(config_file), local.errors)
        for error in applied.errors:
            logger.error(
                "%s; using %s instead", error.located("the applied configuration"), config_file
            )
        return local.config, local.text, 0
    if applied.config is None:
        raise ConfigError("the applied configuration", applied.errors)
    for error in local.errors:
        logger.error("%s; using the applied configuration", error.located(str(config_file)))
    # A file that only has other addresses for a peer may predate `hamgr node readdress`.
    if (
        local.config is not None
        and requires_cluster_restart(applied.config, local.config)
        and (
            changes := requires_cluster_restart(
                applied.config, local.config, [identify_node(local.config)]
            )
        )
    ):
        logger.warning(
            "using %s instead of the applied configuration, because it changes settings that "
            "require a cluster restart: %s",
            config_file,
            ", ".join(change.key for change in changes),
        )
        return local.config, local.text, 0
    return applied.config, saved.document, saved.revision
