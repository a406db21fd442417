"""Translates primitives, groups and clones into groups with services and VIPs.

Source: Pacemaker Explained 2.1, "Cluster Resources" and "Advanced Resource Types".
"""

import shlex
from dataclasses import dataclass, field
from ipaddress import ip_interface
from typing import Any

from hamgr.admin.importer.draft import ConfigDraft, Table, duration, unique_name
from hamgr.admin.importer.notes import InputError, Kind
from hamgr.admin.importer.pacemaker.cib import Element, NameValuePairs, is_true
from hamgr.model.spec import MANDATORY

RESOURCES = ("primitive", "group", "clone", "master")
_VIP_AGENTS = {"IPaddr2": "ip", "IPaddr": "ip", "IPv6addr": "ipv6addr"}
_DEFAULT_TIMEOUT_S = 20
_ON_FAIL = {"restart": "move", "block": "block", "fence": "fence", "ignore": "ignore"}
_UNIT_SUFFIXES = (".service", ".socket", ".mount", ".timer", ".path", ".target")


@dataclass(eq=False)
class Resource:
    """A top-level resource that becomes a group."""

    element: Element
    name: str
    table: Table
    is_clone: bool = False
    is_promotable: bool = False
    members: list[str] = field(default_factory=list)
    """The IDs of its primitives, in start order."""
    vips: list[Any] = field(default_factory=list)
    stickiness: int = 0
    priority: int = 0
    clone_max: Element | None = None
    """The setting that limits the number of instances."""
    disabled_member: str = ""
    """The ID of its first disabled primitive, which keeps the later ones from running."""

    def can_append(self, other: "Resource") -> bool:
        """Return whether one group can start this resource and then `other`."""
        if self.is_clone or other.is_clone or other.is_promotable:
            return False
        # A group adds all of its VIPs at once, so no service can start between two of them.
        between = [each for each in self.table.services if "after_vips" in each.values]
        between += (each for each in other.table.services if "after_vips" not in each.values)
        return not (self.vips and other.vips and between)

    def append(self, other: "Resource") -> None:
        """Add the services and VIPs of another resource after its own."""
        for service in other.table.services:
            taken = [each.values["name"] for each in self.table.services]
            service.values["name"] = unique_name(service.values["name"], taken)
            service.set("after_vips", bool(self.vips) or None, "it is ordered after a VIP")
            self.table.services.append(service)
        self.table.origin += f", then {other.table.origin}"
        self.members += other.members
        self.vips += other.vips
        self.stickiness += other.stickiness
        self.priority = max(self.priority, other.priority)


class Resources:
    """The resources of a CIB. The constructor raises InputError."""

    def __init__(self, configuration: Element, draft: ConfigDraft) -> None:
        self.groups: list[Resource] = []
        self.by_id: dict[str, Resource] = {}
        """The group for the ID of each imported primitive, group and clone."""
        self.devices: list[tuple[Element, str, NameValuePairs]] = []
        """Each fence device with its agent and parameters."""
        self.disabled: set[str] = set()
        """The IDs of the primitives that Pacemaker does not start, and of their containers."""
        self._draft = draft
        self._defaults = configuration.take("rsc_defaults")
        self._operation_defaults = configuration.take("op_defaults")
        self._templates = {
            element.id: element for element in configuration.take_below("resources", "template")
        }
        for element in configuration.take_below("resources", *RESOURCES):
            self._add(element)

    def _add(self, element: Element) -> None:
        name = unique_name(element.id.removesuffix("-clone"), [group.name for group in self.groups])
        table = Table(f"{element.tag} {element.id} ({element.location})")
        resource = Resource(element, name, table)
        meta = NameValuePairs("meta_attributes", element)
        if element.tag in ("clone", "master"):
            resource.is_promotable = meta.boolean("promotable", element.tag == "master")
            resource.is_clone = not resource.is_promotable
        ids = [element.id]
        self._add_members(resource, [element], ids)
        if not resource.members:
            return
        if element.tag in ("clone", "master"):
            _clone_limits(resource, meta)
        resource.priority = NameValuePairs("meta_attributes", element, *self._defaults).score(
            "priority"
        )
        self.groups.append(resource)
        self.by_id |= dict.fromkeys(ids, resource)

    def _add_members(self, resource: Resource, path: list[Element], ids: list[str]) -> None:
        """Add the primitives of `path[0]`. The rest of the path are its containers."""
        if path[0].tag == "primitive":
            if self._add_primitive(resource, path):
                resource.members.append(path[0].id)
                ids.append(path[0].id)
            return
        ids.append(path[0].id)
        path[0].take("meta_attributes", "instance_attributes")
        nested = ("primitive",) if path[0].tag == "group" else ("primitive", "group")
        for child in path[0].take(*nested):
            self._add_members(resource, [child, *path], ids)

    def _add_primitive(self, resource: Resource, path: list[Element]) -> bool:
        """Return whether the primitive has become a service or VIP."""
        primitive = path[0]
        definitions = [primitive]
        if reference := primitive.get("template"):
            if reference not in self._templates:
                raise InputError(primitive.location, f'no template has the ID "{reference[:80]}"')
            definitions.append(self._templates[reference])
        standard, provider, agent = map(definitions[-1].get, ("class", "provider", "type"))
        owners = [*definitions, *path[1:]]
        parameters = NameValuePairs("instance_attributes", *owners)
        meta = NameValuePairs("meta_attributes", *owners, *self._defaults)
        earlier = resource.disabled_member
        cause = f"it follows the dropped {earlier}" if earlier else _exclusion(standard, meta)
        if cause:
            primitive.discard(Kind.DROPPED, f"{cause}, and hamgr would start it")
            resource.disabled_member = earlier or primitive.id
            self.disabled.update(element.id for element in path)
            return False
        if standard == "stonith":
            self.devices.append((primitive, agent, parameters))
            _discard_resource_settings(definitions, meta)
            return False
        if (pair := meta.pair("target-role")) and pair.get("value") in ("Slave", "Unpromoted"):
            pair.note(Kind.DROPPED, "hamgr always promotes an instance")
        if standard == "ocf" and agent in _VIP_AGENTS:
            is_added = self._add_vip(resource, definitions, _VIP_AGENTS[agent], parameters)
            meta.pair("migration-threshold", "failure-timeout")
        else:
            service = self._service(resource, primitive, (standard, provider, agent), parameters)
            if is_added := service is not None:
                self._operations(service, definitions, resource.is_promotable)
                _failure_policy(service, meta)
                resource.table.services.append(service)
                if resource.is_promotable:
                    service.set("notify", meta.boolean("notify", default=False))
        if is_added:
            resource.stickiness += meta.score("resource-stickiness")
        return is_added

    def _add_vip(
        self, resource: Resource, definitions: list[Element], key: str, parameters: NameValuePairs
    ) -> bool:
        primitive = definitions[0]
        if resource.is_clone or resource.is_promotable:
            primitive.discard(Kind.DROPPED, "a VIP cannot be cloned; use a balancer")
            return False
        address = parameters.text(key)
        prefix = parameters.text("cidr_netmask", "netmask")
        try:
            vip = str(ip_interface(f"{address}/{prefix}" if prefix else address))
        except ValueError:
            primitive.discard(Kind.DROPPED, "its address is not a valid IP address and prefix")
            return False
        interface = parameters.text("nic")
        if not prefix:
            primitive.note(Kind.CHANGED, "it has no cidr_netmask; add the prefix length to the VIP")
        if resource.vips and resource.table.services:
            primitive.note(Kind.CHANGED, "hamgr adds all VIPs of a group together with the first")
        resource.vips.append({"address": vip, "interface": interface} if interface else vip)
        for definition in definitions:
            for block in definition.take("operations"):
                block.discard(Kind.UNNEEDED, "hamgr adds and monitors VIPs by itself")
        return True

    def _service(
        self,
        resource: Resource,
        primitive: Element,
        agent: tuple[str, ...],
        parameters: NameValuePairs,
    ) -> Table | None:
        standard, provider, kind = agent
        name = unique_name(primitive.id, [item.values["name"] for item in resource.table.services])
        service = Table(f"primitive {primitive.id} ({primitive.location})", {"name": name})
        if kind == "IPsrcaddr" or (kind == "Route" and parameters.text("source")):
            primitive.discard(
                Kind.DROPPED, "add a route with `source` to `routes` of the VIP's group"
            )
            return None
        if standard == "ocf" and (provider, kind) != ("pacemaker", "remote"):
            owner = f"{resource.name}.{name}"
            plain, secrets = self._draft.split_secrets(
                owner, parameters.remaining(), primitive.location
            )
            service.values |= {"driver": "ocf", "agent": f"ocf:{provider}:{kind}"}
            service.set("promotable", resource.is_promotable or None)
            service.set("parameters", plain)
            service.set("secrets", secrets)
        elif standard in ("systemd", "service") and not resource.is_promotable:
            unit = kind if kind.endswith(_UNIT_SUFFIXES) else f"{kind}.service"
            service.values |= {"driver": "systemd", "unit": unit}
        elif standard == "lsb" and not resource.is_promotable:
            script = shlex.quote(kind if kind.startswith("/") else f"/etc/init.d/{kind}")
            service.values |= {"start": f"{script} start", "stop": f"{script} stop"}
            service.set("monitor", {"command": f"{script} status"})
        else:
            primitive.discard(Kind.DROPPED, f"hamgr cannot run {standard}:{kind} in this way")
            return None
        service.set("after_vips", bool(resource.vips) or None, "it follows a VIP in its group")
        return service

    def _operations(self, service: Table, definitions: list[Element], is_promotable: bool) -> None:
        operations = []
        for element in (op for item in definitions for op in item.take_below("operations", "op")):
            operation = _Operation(element, self._operation_defaults)
            if is_true(operation.text("enabled") or "true"):
                operations.append(operation)
            else:
                element.discard(Kind.UNNEEDED, "it is disabled")
        defaults = NameValuePairs("meta_attributes", *self._operation_defaults)
        default_s = defaults.seconds("timeout") or _DEFAULT_TIMEOUT_S
        actions = ("start", "stop", *(("promote", "demote") if is_promotable else ()))
        timeouts = dict.fromkeys(actions, default_s)
        monitors = []
        for operation in reversed(operations):  # A primitive overrides its template.
            interval_s = operation.seconds("interval")
            if operation.name in actions:
                timeouts[operation.name] = operation.seconds("timeout") or default_s
                operation.check_failure_policy()
            elif operation.name in ("monitor", "status") and interval_s:
                monitors.append(operation)
            else:
                operation.element.discard(Kind.UNNEEDED, "hamgr has no setting for this action")
        if not monitors:
            definitions[0].note(
                Kind.CHANGED, "it had no monitor, but hamgr monitors and restarts it"
            )
        _monitor(service, sorted(monitors, key=lambda item: item.seconds("interval")), default_s)
        for action, seconds in timeouts.items():
            service.set(f"{action}_timeout", duration(seconds))


class _Operation:
    """An <op>, whose properties can be attributes, meta attributes or defaults."""

    def __init__(self, element: Element, defaults: list[Element]) -> None:
        self.element = element
        self.name = element.get("name")
        self._meta = NameValuePairs("meta_attributes", element, *defaults)
        element.get("role")
        if self.seconds("start-delay"):
            element.note(Kind.DROPPED, "hamgr has no start-delay; use ready_checks")

    def text(self, name: str) -> str:
        inherited = self._meta.text(name)
        return self.element.get(name) or inherited

    def seconds(self, name: str) -> float:
        return self.element.seconds(self.text(name) or "0")

    def check_failure_policy(self) -> None:
        usual = ("", "fence", "block") if self.name == "stop" else ("", "restart")
        if self.text("on-fail") not in usual:
            self.element.note(Kind.DROPPED, "on-fail can be set only for the whole service")
        elif self.text("on-fail") == "block":
            self.element.note(Kind.CHANGED, "hamgr retries a failed stop, and fences if it can")


def _exclusion(standard: str, meta: NameValuePairs) -> str:
    """Return why Pacemaker does not start a primitive, or ""."""
    if meta.text("target-role").lower() == "stopped":
        return "it is disabled"
    if standard == "stonith":  # Pacemaker also fences with an unmanaged device.
        return ""
    if meta.text("is-managed").lower() != "default" and not meta.boolean(
        "is-managed", default=True
    ):
        return "it has is-managed=false"
    return "it has maintenance=true" if meta.boolean("maintenance", default=False) else ""


def _clone_limits(resource: Resource, meta: NameValuePairs) -> None:
    resource.clone_max = meta.pair("clone-max")
    if (pair := meta.pair("promoted-max", "master-max")) and pair.get("value") != "1":
        pair.note(Kind.DROPPED, "hamgr promotes exactly one instance")


def _discard_resource_settings(definitions: list[Element], meta: NameValuePairs) -> None:
    """Note the settings of a fence device that concern only its life as a resource."""
    for name in ("migration-threshold", "failure-timeout", "resource-stickiness"):
        if (pair := meta.pair(name)) and pair in definitions[0].descendants():
            pair.note(Kind.UNNEEDED, "a fence device does not run on a node")
    for definition in definitions:
        for block in definition.take("operations"):
            block.discard(Kind.UNNEEDED, "`hamgr doctor` checks the fence devices")


def _monitor(service: Table, monitors: list[_Operation], default_timeout_s: float) -> None:
    keys = service.values.pop("monitor", {})
    if not monitors:
        keys |= {"interval": "10s", "timeout": duration(default_timeout_s)}
        service.set("monitor", keys, "Pacemaker did not monitor it")
        return
    first, *others = monitors
    keys["interval"] = duration(first.seconds("interval"))
    keys["timeout"] = duration(first.seconds("timeout") or default_timeout_s)
    service.set("monitor", keys)
    level = NameValuePairs("instance_attributes", first.element).score("OCF_CHECK_LEVEL")
    service.set("check_level", level if level and "agent" in service.values else None)
    policy = first.text("on-fail") or "restart"
    if policy not in _ON_FAIL:
        first.element.note(Kind.DROPPED, f"hamgr has no equivalent of on-fail={policy}")
    elif policy != "restart":
        service.set("on_failure", _ON_FAIL[policy], "on-fail")
        service.set("max_restarts", 0)
    for other in others:
        other.element.discard(Kind.CHANGED, "only the most frequent monitor runs, in all roles")


def _failure_policy(service: Table, meta: NameValuePairs) -> None:
    threshold = meta.score("migration-threshold")
    if 0 < threshold < MANDATORY and "on_failure" not in service.values:
        service.set("max_restarts", threshold - 1, f"migration-threshold={threshold}")
    if window_s := meta.seconds("failure-timeout"):
        service.set("restart_window", duration(window_s), "failure-timeout")
    elif "max_restarts" in service.values:
        service.set("restart_window", "24h", "there is no failure-timeout")
