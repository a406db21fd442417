"""Translates a CIB, and optionally corosync.conf, into a cluster configuration."""

from pathlib import Path

from hamgr.admin.importer.draft import ConfigDraft, ImportResult, Options, duration
from hamgr.admin.importer.notes import InputError, Kind, Location
from hamgr.admin.importer.pacemaker.cib import (
    Element,
    NameValuePairs,
    is_true,
    read_configuration,
    report_unhandled,
)
from hamgr.admin.importer.pacemaker.constraints import Constraints
from hamgr.admin.importer.pacemaker.corosync import Corosync, read_corosync
from hamgr.admin.importer.pacemaker.fencing import add_devices
from hamgr.admin.importer.pacemaker.resources import Resource, Resources
from hamgr.admin.provision.config_text import NodeEntry
from hamgr.options.secrets import is_secret

_INTERVALS_PER_TIMEOUT = 3.5
_INTERNAL = (
    *("dc-version", "cluster-infrastructure", "last-lrm-refresh", "expected-quorum-votes"),
    *("batch-limit", "cluster-delay", "dc-deadtime", "cluster-recheck-interval", "record-pending"),
    *("election-timeout", "shutdown-escalation", "transition-delay", "transition-idle-timeout"),
    *("crmd-finalization-timeout", "crmd-integration-timeout", "crmd-transition-delay"),
    *("pe-error-series-max", "pe-input-series-max", "pe-warn-series-max", "concurrent-fencing"),
)
"""Settings that record or tune the workings of Pacemaker."""
_SAME_BEHAVIOUR: dict[str, tuple[bool | str, ...]] = {
    **dict.fromkeys(("is-managed", "startup-fencing", "collocated", "ordered"), (True,)),
    **dict.fromkeys(("stop-orphan-resources", "stop-orphan-actions", "interleave"), (True,)),
    **dict.fromkeys(("maintenance", "maintenance-mode", "standby", "have-watchdog"), (False,)),
    **dict.fromkeys(("globally-unique", "allow-migrate", "notify", "enable-acl"), (False,)),
    **dict.fromkeys(("stop-all-resources", "remove-after-stop"), (False,)),
    **dict.fromkeys(("clone-node-max", "promoted-node-max", "master-node-max"), ("1",)),
    "no-quorum-policy": ("stop",),
    "placement-strategy": ("default",),
    "node-health-strategy": ("none", "migrate-on-red"),
    "multiple-active": ("stop_start",),
    "target-role": ("started", "master", "promoted"),
}
"""The values of a setting that describe what hamgr always does."""
_DIFFERENT_BEHAVIOUR = {
    "no-quorum-policy": "a node without a lease always stops its groups",
    "start-failure-is-fatal": "a failed start is retried up to max_restarts times",
    "interleave": "a clone depends only on the instance on its own node",
    "ordered": "the services of a group start in order, and the nodes of a clone independently",
    "allow-migrate": "a move stops the resource and starts it again",
    "requires": "the key `fencing` of the group decides whether it waits for fencing",
    "startup-fencing": "only a node that may hold a group is fenced",
}
_REMEDIES = {
    "standby": "run `hamgr standby NODE` after the migration",
    **dict.fromkeys(
        ("is-managed", "maintenance", "maintenance-mode"),
        "hamgr will manage the resources; use `hamgr maintenance on`",
    ),
    **dict.fromkeys(("have-watchdog", "stonith-watchdog-timeout"), "configure [watchdog]"),
    "alerts": "configure the alerts of hamgr",
}


def translate(cib: Path, corosync_file: Path | None, options: Options) -> ImportResult:
    """Import a CIB. Raises InputError."""
    draft = ConfigDraft("pacemaker", options)
    configuration = read_configuration(cib, draft.notes)
    corosync = read_corosync(corosync_file, draft.notes) if corosync_file else Corosync()
    properties = NameValuePairs("cluster_property_set", *configuration.take("crm_config"))
    draft.name = properties.text("cluster-name") or corosync.name
    draft.interval_s = round(corosync.token_s / _INTERVALS_PER_TIMEOUT, 1)
    _add_nodes(configuration, corosync, draft)
    resources = Resources(configuration, draft)
    is_symmetric = properties.boolean("symmetric-cluster", default=True)
    groups = Constraints(configuration, resources, draft, is_symmetric=is_symmetric).write_groups()
    covered = add_devices(configuration, resources.devices, properties, draft)
    if is_fencing := properties.boolean("stonith-enabled", default=True):
        _require_fencing(groups)
    elif covered and (pair := properties.pair("stonith-enabled")):
        pair.note(
            Kind.CHANGED, "hamgr uses the fence devices if a stop fails, unless you remove them"
        )
    if delay_s := properties.seconds("priority-fencing-delay"):
        draft.fencing.set("priority_delay", duration(delay_s), "priority-fencing-delay")
    for group in groups:
        for service in group.table.services:
            is_covered = covered.issuperset(group.table.values["nodes"])
            if service.values.get("on_failure") == "fence" and not (is_covered or is_fencing):
                del service.values["on_failure"]
                group.element.note(Kind.DROPPED, "on-fail=fence needs a fence device for each node")
    report_unhandled(configuration, _explain)
    return draft.finish(Location(str(cib)))


def _add_nodes(configuration: Element, corosync: Corosync, draft: ConfigDraft) -> None:
    given = {entry.name: entry for entry in draft.options.nodes}
    for element in configuration.take_below("nodes", "node"):
        name = element.get("uname")
        kind = element.get("type")
        if kind == "remote":
            element.discard(Kind.DROPPED, "hamgr has no remote nodes; add it with --node")
            continue
        if not name or name in draft.nodes:
            raise InputError(element.location, "the uname of the node is missing or not unique")
        members = sorted(corosync.nodes, key=lambda node: node.name != name)
        known = (node.addresses for node in members if name == node.name or element.id == node.id)
        entry = given.pop(name, None) or NodeEntry(name, next(known, ()), witness=kind == "ping")
        attributes = NameValuePairs("instance_attributes", element).remaining(
            lambda key: key in ("standby", "maintenance")
        )
        plain = {key: value for key, value in attributes.items() if not is_secret(key, value)}
        for key in attributes.keys() - plain.keys():
            element.note(Kind.DROPPED, f"the attribute {key} is a secret, which others could read")
        draft.add_node(entry, element.location).set("attributes", plain)
    for entry in given.values():
        draft.add_node(entry, configuration.location)
        if not entry.witness:
            text = "the CIB has no node with this name, so it is added"
            draft.notes.add(configuration.location, Kind.CHANGED, f"node {entry.name}", text)


def _require_fencing(groups: list[Resource]) -> None:
    for group in groups:
        if group.is_clone:
            continue
        # Without a device, the result is invalid until the operator adds one or gives up fencing.
        group.table.set("fencing", "required", "stonith-enabled")


def _explain(element: Element) -> tuple[Kind, str]:
    """Return the note for an element that the translation has not used."""
    name = element.get("name", element.tag)
    value = element.get("value").lower()
    if element.tag == "nvpair":
        if name in _INTERNAL:
            return Kind.UNNEEDED, "it concerns only the workings of Pacemaker"
        if {value, is_true(value)}.intersection(_SAME_BEHAVIOUR.get(name, ())):
            return Kind.UNNEEDED, "hamgr always behaves in this way"
        if name in _DIFFERENT_BEHAVIOUR:
            return Kind.CHANGED, _DIFFERENT_BEHAVIOUR[name]
    return Kind.DROPPED, _REMEDIES.get(name, "hamgr has no equivalent")
