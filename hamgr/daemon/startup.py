"""Where an agent lives, and which document it begins with."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import reduce
from pathlib import Path

from hamgr.adapters.store import Configuration, load_configuration
from hamgr.config.diff import merge_configs, requires_cluster_restart
from hamgr.config.load import ParseResult, parse, read
from hamgr.config.schema import Config
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigError

logger = logging.getLogger("hamgr.configuration")


@dataclass(frozen=True, kw_only=True)
class StartupConfig:
    """Where an agent lives."""

    document: Config
    """The one that it begins with."""
    text: str
    """Of that document."""
    revision: int
    """As it was applied; 0: it is the file's."""
    former: tuple[Config, ...]
    """Documents before it of which something may be left here."""
    config: Path
    """The file on this node, which need not be what is applied."""
    node: NodeName
    run_dir: Path
    state_dir: Path

    @property
    def wide(self) -> Config:
        """The document, with all that may be left of former ones."""
        return reduce(merge_configs, self.former, self.document)


def load_startup_config(
    config: Path,
    identify_node: Callable[[Config], NodeName],
    run_dir: Path,
    state_dir: Path,
    *,
    files: bool,
) -> StartupConfig:
    """Return the place, with the document that was applied here last, else the file's.

    The file's also if it says what no running cluster can take over: that is how such a change is
    made. `files`: look into those that the file names, too. Raises ConfigError if neither can be
    used, OSError if what was kept cannot be read.
    """
    kept, file = load_configuration(state_dir), read(config, files=files)
    applied = parse(kept.document) if kept.revision else file
    document, text, revision = _chosen(config, file, applied, kept)
    left = (*kept.former, kept.document) if kept.revision and not revision else kept.former
    former = [parse(old).document for old in left]
    return StartupConfig(
        document=document,
        text=text,
        revision=revision,
        former=tuple(old for old in former if old is not None),
        config=config,
        node=identify_node(document),
        run_dir=run_dir,
        state_dir=state_dir,
    )


def _chosen(
    config: Path, file: ParseResult, applied: ParseResult, kept: Configuration
) -> tuple[Config, str, int]:
    if not kept.revision or (applied.document is None and file.document is not None):
        if file.document is None:
            raise ConfigError(str(config), file.errors)
        for fault in applied.errors:
            logger.error(
                "the applied configuration cannot be used, and the file is: %s", fault.located("it")
            )
        return file.document, file.text, 0
    if applied.document is None:
        raise ConfigError("the applied configuration", applied.errors)
    for fault in file.errors:
        logger.error("%s; the applied configuration is used", fault.located(str(config)))
    if file.document is not None and (
        unlike := requires_cluster_restart(applied.document, file.document)
    ):
        logger.warning(
            "%s differs from the applied configuration in what no running cluster can "
            "take over (%s), and is used",
            config,
            ", ".join(fault.key for fault in unlike),
        )
        return file.document, file.text, 0
    return applied.document, kept.document, kept.revision
