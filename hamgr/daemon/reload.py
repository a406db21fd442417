"""Another document, as one node sees it: whether it can be used here, and what makes it so."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass

from hamgr.adapters.net.interfaces import homeless
from hamgr.adapters.net.vip import Vip
from hamgr.config.diff import (
    changes_during_maintenance,
    immutable_key_changes,
    in_maintenance,
    merge_configs,
    removed_grantees,
    removed_voters,
    unsupported_changes,
)
from hamgr.config.keys import INVALID_SIGNATURE, has_valid_signature, read_keys
from hamgr.config.load import ParseResult, cluster_spec, digest, parse
from hamgr.config.schema import Config, Group
from hamgr.config.validate import check_files, check_secrets
from hamgr.model.records import ConfigRecord, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.options.issues import ConfigIssue, Issues
from hamgr.options.secrets import SecretFileError


@dataclass(frozen=True, kw_only=True)
class Prospect:
    """Implements agent.outside.Candidate."""

    document: Config
    """The one in use where the other cannot be read."""
    text: str
    wide: Config
    """The document, with all that may be left of former ones."""
    refusal: str
    make_room: Callable[["Prospect"], Awaitable[None]]

    @property
    def digest(self) -> str:
        """Of its meaning."""
        return digest(self.document)

    @property
    def spec(self) -> ClusterSpec:
        """What decisions depend on."""
        return cluster_spec(self.document)

    @property
    def leftovers(self) -> ClusterSpec:
        """The same, with all that may be left of former documents."""
        return cluster_spec(self.wide)

    @property
    def rings(self) -> dict[NodeName, tuple[str, ...]]:
        """The heartbeat addresses of each node."""
        return rings(self.document)

    async def widen(self) -> None:
        """Have the adapters know all that is new in it. Raises OSError."""
        await self.make_room(self)


@dataclass(frozen=True, kw_only=True)
class Standpoint:
    """What a node is and has, when it looks at another document."""

    node: NodeName
    document: Config
    wide: Config
    plan: Plan | None
    maintained: tuple[GroupName, ...]
    """In maintenance on this node, by its disk."""
    lacking: Callable[[Config], Sequence[ConfigIssue]]
    """What a document lacks of what is in maintenance here."""
    keys: tuple[bytes, ...]
    """Of the cluster, one of which must have sealed a document."""
    make_room: Callable[[Prospect], Awaitable[None]]

    def consider(self, config: ConfigRecord) -> Prospect:
        """Look at a document. Raises OSError if the kernel does not tell its interfaces.

        One without the seal is not even read: it may be of any size, and made to hurt.
        """
        if not has_valid_signature(config, self.keys):
            return self._prospect(self.document, config, INVALID_SIGNATURE)
        reading = parse(config.document)
        return self._prospect(
            reading.document or self.document, config, next(self._refusals(reading), "")
        )

    def _prospect(self, document: Config, config: ConfigRecord, refusal: str) -> Prospect:
        return Prospect(
            document=document,
            text=config.document,
            wide=merge_configs(document, self.wide),
            refusal=refusal,
            make_room=self.make_room,
        )

    def _refusals(self, reading: ParseResult) -> Iterator[str]:
        new = reading.document
        if new is None:
            yield "; ".join(str(fault) for fault in reading.errors)
            return
        if self.node not in new.node:
            yield (
                f"it has no node {self.node}: if this node shall go, stop hamgr here for good "
                "(systemctl disable --now hamgr)"
            )
        maintained = (*self.maintained, *in_maintenance(self.plan))
        for fault in (
            *unsupported_changes(self.document, new),
            *immutable_key_changes(self.wide, new),
            *self.lacking(new),
            *changes_during_maintenance(self.document, new, maintained),
        ):
            yield str(fault)
        if new.cluster.key_file != self.document.cluster.key_file:
            yield from _unfit_key(new)
        if new.zookeeper != self.document.zookeeper:
            yield from _unfit_files(new, check_files)
        if new.fence != self.document.fence:
            yield from _unfit_files(new, check_secrets)
        yield from removed_voters(self.plan, new)
        yield from removed_grantees(self.plan, new)
        yield from _without_interface(self.node, self.document, new)


def _unfit_key(document: Config) -> Iterator[str]:
    """Say why no agent would start by a document, nor take another one over: it has no key."""
    try:
        read_keys(document.cluster.key_file)
    except SecretFileError as error:
        yield f"cluster.key_file: {error}"


def _unfit_files(document: Config, check: Callable[[Config, Issues], None]) -> Iterator[str]:
    """Say which files cannot be used on this node: it needs them at its next start, or to cut
    another node off."""
    findings = Issues({})
    check(document, findings)
    for fault in findings.errors:
        yield str(fault)


def rings(document: Config) -> dict[NodeName, tuple[str, ...]]:
    """Return the heartbeat addresses of each node."""
    return {
        name: tuple(str(address) for address in node.addresses)
        for name, node in document.node.items()
    }


def vips(group: Group) -> tuple[Vip, ...]:
    """Return a group's VIPs as their adapter has them."""
    return tuple(
        Vip(str(vip.address.ip), vip.address.network.prefixlen, vip.interface or None)
        for vip in group.vips
    )


def _without_interface(node: NodeName, old: Config, new: Config) -> Iterator[str]:
    """Say which VIPs that are new in a group of this node have no interface here."""
    known = [
        vip for document in (old, new) for group in document.group.values() for vip in vips(group)
    ]
    for name, group in new.group.items():
        had = vips(old.group[name]) if name in old.group else ()
        coming = [vip for vip in vips(group) if vip not in had] if node in group.nodes else []
        for reason in homeless(coming, known):
            yield f"{name}: {reason}"
