"""Finds the changed settings that no action has used yet (rule 36.7).

A trial restarts nothing, so an error in them would otherwise first show in a failover. From the
first change on, a node keeps a hash of the settings that last worked in its attributes, which
survive a reboot and reach the other nodes.
"""

import json
import logging
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from hamgr.adapters.attributes.store import Attributes, InvalidAttributeError, Lifetime
from hamgr.control import text_hash
from hamgr.drivers import registry
from hamgr.drivers.checks.settings import Check
from hamgr.drivers.protocols import (
    as_change_test,
)
from hamgr.drivers.settings import DriversConfig, ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.types import NodeName
from hamgr.ports import SERVER_START

log = logging.getLogger(__name__)

_PREFIX = "hamgr-tried-"
_READY_CHECKS = "ready_checks"
_STOPPING_ACTIONS = ("demote", "stop")
_DEFAULTS = [(field.name, field.default) for field in msgspec.structs.fields(Check)]
_Use = tuple[ServiceKey, str]
"""A service, and an action, SERVER_START or _READY_CHECKS."""


class UntriedChanges:
    """Compares the settings of this node's services with those that have worked."""

    def __init__(self, node: NodeName, attributes: Attributes) -> None:
        self._node, self._attributes = node, attributes
        self._services: dict[ServiceKey, ServiceConfig[Any]] = {}
        self._settings: dict[_Use, object] = {}
        self._known: set[ServiceKey] | None = None
        """The services of all nodes, or None before the first configuration."""
        self._running: dict[int, dict[_Use, object]] = {}
        """The settings with which each action in progress has begun."""

    def configure(self, config: DriversConfig) -> None:
        """Note what a configuration changes. The trial starts an added service, but stops none."""
        services = {each.key: each for each in config.services if self._node in each.nodes}
        new = {
            (key, name): value
            for key, service in services.items()
            for name, value in _deferred(service, config)
        }
        changed = {use: old for use, old in self._settings.items() if new.get(use, old) != old}
        untried = self._untried(changed)
        changed |= {
            (key, name): None
            for (key, name), value in new.items()
            if name in _STOPPING_ACTIONS and value is not None
            if self._known is not None and key not in self._known
        }
        removed = dict.fromkeys(self._settings.keys() - new.keys(), "")
        self._record(removed | {use: _hash(changed[use]) for use in changed.keys() - untried})
        self._services, self._settings = services, new
        self._known = {each.key for each in config.services}

    def begin(self, effect: RunService) -> None:
        """Note the settings of an action, because they can change before it ends."""
        key, names = (effect.group, effect.service), [str(effect.action)]
        if service := self._services.get(key):
            if effect.action == service.last_starting_action:
                names.append(_READY_CHECKS)
            self._running[effect.run] = self._used(key, *names)

    def end(self, run: int, *, ok: bool) -> None:
        """Count the settings of an action as tried if it has succeeded."""
        if (used := self._running.pop(run, None)) and ok:
            self._confirm(used)

    def server_started(self, key: ServiceKey) -> None:
        """Count the server's settings as tried. Its driver reports if it fails with them."""
        self._confirm(self._used(key, SERVER_START))

    def by_service(self) -> dict[ServiceKey, tuple[str, ...]]:
        """Return what each service has not done since its settings changed."""
        result: dict[ServiceKey, tuple[str, ...]] = {}
        if any(name.startswith(_PREFIX) for name in self._attributes.of(self._node)):
            for key, name in sorted(self._untried(self._settings)):
                result[key] = (*result.get(key, ()), name)
        return result

    def _used(self, key: ServiceKey, *names: str) -> dict[_Use, object]:
        return {(key, name): self._settings.get((key, name)) for name in names}

    def _confirm(self, used: Mapping[_Use, object]) -> None:
        self._record({use: _hash(used[use]) for use in self._untried(used)})

    def _untried(self, settings: Mapping[_Use, object]) -> set[_Use]:
        result, cache = set(), dict[tuple[NodeName, str], dict[str, str]]()
        for use, value in settings.items():
            if value is None or (service := self._services.get(use[0])) is None:
                continue
            attribute, entry = _location(use)
            # The options of a server can name an address or a file that only some nodes have.
            nodes = (self._node,) if use[1] == SERVER_START else service.nodes
            for node in nodes:
                if (node, attribute) not in cache:
                    cache[node, attribute] = self._read(node, attribute)
            tried = {cache[node, attribute].get(entry) for node in nodes} - {None}
            if tried and _hash(value) not in tried:
                result.add(use)
        return result

    def _read(self, node: NodeName, attribute: str) -> dict[str, str]:
        entries = (self._attributes.get(node, attribute, Lifetime.FOREVER) or "").split()
        return dict(each.partition("=")[::2] for each in entries)

    def _record(self, hashes: Mapping[_Use, str]) -> None:
        """Store hashes. An empty one deletes the entry."""
        updates: dict[str, dict[str, str]] = {}
        for use, value in hashes.items():
            attribute, entry = _location(use)
            updates.setdefault(attribute, {})[entry] = value
        for attribute, changes in updates.items():
            entries = self._read(self._node, attribute) | changes
            text = " ".join(f"{entry}={value}" for entry, value in entries.items() if value)
            try:
                self._attributes.set(self._node, attribute, text or None, Lifetime.FOREVER)
            except InvalidAttributeError as error:
                log.warning("cannot record which settings have been tried: %s", error)


def _deferred(service: ServiceConfig[Any], config: DriversConfig) -> Iterator[tuple[str, object]]:
    try:
        driver = as_change_test(registry.resolve(service.driver))
        has_secrets = service.secrets and driver.defers_secrets
        for name, value in driver.deferred_settings(service.settings).items():
            yield name, (value, service.secrets) if has_secrets and value is not None else value
    except Exception:  # third-party code can raise anything
        log.exception("the driver %s cannot list its deferred settings", service.driver)
    names = sorted({*service.ready_checks} - {*service.monitor_checks})
    # Without the defaults, a version that adds a key computes the same hash.
    checks = [
        {key: getattr(check, key) for key, default in _DEFAULTS if getattr(check, key) != default}
        for check in filter(None, map(config.checks.checks.get, names))
    ]
    yield (
        _READY_CHECKS,
        checks if checks and service.last_starting_action in service.timeouts else None,
    )


def _location(use: _Use) -> tuple[str, str]:
    """Return the attribute and the entry in it.

    A single attribute would be too long, and setting one per use could stall the agent.
    """
    name = _hash(use)
    return _PREFIX + name[0], name[1:]


def _hash(value: object) -> str:
    return text_hash(json.dumps(value, default=str, sort_keys=True))[:10]
