"""Checks of OCF services: of their settings alone, and against the resource agent's metadata."""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.adapters.agent_metadata import AgentMetadata, Parameter
from hamgr.drivers.ocf.agent import (
    OcfService,
    ResourceAgent,
    instance_name,
    name_error,
    resource_agent,
)
from hamgr.drivers.ocf.catalogue import AgentCatalogue, ResourceAgentUnknownError
from hamgr.drivers.settings import Diagnosis, ServiceKey
from hamgr.model.types import SECOND, Duration
from hamgr.options.issues import Issues
from hamgr.options.secrets import exposed_secret_message, is_secret

_BOOLEAN = frozenset({"yes", "true", "1", "ja", "on", "no", "false", "0", "off"})
"""The values that ocf_is_true of ocf-shellfuncs accepts, and their opposites, in lower case."""
_INTEGER = re.compile(r"[+-]?\d+")
_SECONDS = re.compile(r"\d+\s*(s|sec|ms|m|min|h)?", re.IGNORECASE)
_COMMON_PARAMETERS = frozenset({"trace_ra", "trace_dir", "trace_file", "OCF_CHECK_LEVEL"})
"""Parameters that ocf-shellfuncs reads for every resource agent. No metadata lists them."""
_SAFE_DRIVERS = {
    **dict.fromkeys(("pgsql", "pgsqlms"), 'driver = "postgresql"'),
    **dict.fromkeys(("mysql", "mariadb"), 'driver = "mariadb" or driver = "mysql"'),
}
"""The replacement for each type of resource agent that can lose data if it is promotable."""


class Mismatch(NamedTuple):
    """A difference between a service's configuration and its resource agent's metadata."""

    key: str
    """Key in the service table, such as "parameters.configfile"."""
    text: str


class CheckResult(NamedTuple):
    """The mismatches of one service. With any error, the service cannot work."""

    errors: tuple[Mismatch, ...]
    warnings: tuple[Mismatch, ...]


def validate(services: Sequence[OcfService], issues: Issues) -> None:
    """Report the errors that can be detected without running a resource agent."""
    instances: dict[str, OcfService] = {}
    for service in services:
        settings = service.settings
        path = service.path
        if error := name_error(settings.agent):
            issues.error((*path, "agent"), error)
        if settings.notify and not service.promotable:
            issues.error(
                (*path, "notify"),
                "applies only to promotable services; remove it, or write promotable = true",
            )
        if settings.check_level < 0:
            issues.error(
                (*path, "check_level"),
                f"{settings.check_level} is negative; write 0, or a level from the resource "
                "agent's documentation, such as 10",
            )
        _validate_source_address(service, issues)
        _validate_replication(service, issues)
        _validate_secrets(service, issues)
        instance = instance_name(*service.key)
        other = instances.setdefault(instance, service)
        if other is not service:
            issues.error(
                (*path, "name"),
                f'the OCF instance name {instance} is already used by service "{other.name}" of '
                f"group {other.group}, so both would use the same state files; rename one of them",
            )


def _validate_source_address(service: OcfService, issues: Issues) -> None:
    """Reject the agents that make a VIP the source of routes, because they cannot undo that.

    IPsrcaddr fails to stop while the VIP is a second primary address. After a lost lease, both
    agents find their routes gone with the VIP, and report success without cleaning up.
    """
    agent = service.settings.agent
    parameters = service.settings.parameters
    if agent == "ocf:heartbeat:IPsrcaddr" or (
        agent == "ocf:heartbeat:Route" and parameters.get("source")
    ):
        issues.error(
            (*service.path, "agent"),
            f"{agent} cannot undo its routes once hamgr has removed their source address; remove "
            'this service, and give the group routes = [{ destination = "0.0.0.0/0", gateway = '
            '"GATEWAY", source = "VIP" }]',
        )


def _validate_replication(service: OcfService, issues: Issues) -> None:
    agent = service.settings.agent
    replacement = _SAFE_DRIVERS.get(agent.rpartition(":")[2])
    if replacement and service.promotable and not service.settings.accept_data_loss:
        issues.refuse(
            (*service.path, "agent"),
            f"with {agent}, {service.group}/{service.name} can lose acknowledged writes in a "
            f"failover, and can appear healthy while it does not replicate; use {replacement}, "
            "or write accept_data_loss = true",
        )


def _validate_secrets(service: OcfService, issues: Issues) -> None:
    for name, value in service.settings.parameters.items():
        path = (*service.path, "parameters", name)
        if name in service.secrets:
            issues.error(path, "is in secrets as well; remove it here")
        elif is_secret(name, value):
            issues.error(path, exposed_secret_message(name, f"{service.name}.{name}"))


def diagnose(services: Sequence[OcfService], catalogue: AgentCatalogue) -> Iterator[Diagnosis]:
    """Check services against the installed resource agents. Blocks while it runs them."""
    installed: dict[ServiceKey, tuple[ResourceAgent, AgentMetadata]] = {}
    for service in services:
        agent = resource_agent(service)
        # The metadata may require a parameter that is given as a secret.
        agent = replace(agent, parameters={**agent.parameters, **service.secrets})
        try:
            metadata = catalogue.metadata(agent.name)
        except ResourceAgentUnknownError as error:
            yield _diagnosis(service.key, Mismatch("agent", str(error)))
            continue
        installed[service.key] = agent, metadata
        timeouts = dict(service.timeouts)
        if service.monitor is not None:
            timeouts["monitor"] = int(service.monitor.timeout)
        result = check(agent, metadata, timeouts)
        for mismatch in result.errors:
            yield _diagnosis(service.key, mismatch)
        for mismatch in result.warnings:
            yield _diagnosis(service.key, mismatch, is_error=False)
    for key, mismatch in uniqueness_conflicts(installed):
        yield _diagnosis(key, mismatch)


def check(
    agent: ResourceAgent, metadata: AgentMetadata, timeouts: Mapping[str, Duration]
) -> CheckResult:
    """Compare one service with its agent's metadata. `timeouts` maps actions to nanoseconds."""
    errors = (
        *_unknown_parameters(agent, metadata),
        *_missing_parameters(agent, metadata),
        *_missing_actions(agent, metadata),
    )
    warnings = (
        *_unexpected_values(agent, metadata),
        *_deprecations(agent, metadata),
        *_short_timeouts(agent, metadata, timeouts),
    )
    return CheckResult(errors, warnings)


def uniqueness_conflicts(
    services: Mapping[ServiceKey, tuple[ResourceAgent, AgentMetadata]],
) -> Iterator[tuple[ServiceKey, Mismatch]]:
    """Yield each service that repeats all values of a `unique-group` of an earlier service.

    Source: OCF resource agent API 1.1.
    """
    users: dict[tuple[object, ...], ServiceKey] = {}
    for key, (agent, metadata) in services.items():
        unique_groups: dict[str, list[str]] = {}
        for parameter in metadata.parameters:
            if parameter.unique_group:
                unique_groups.setdefault(parameter.unique_group, []).append(parameter.name)
        for names in unique_groups.values():
            values = tuple((name, agent.parameters.get(name)) for name in names)
            if all(value is None for _, value in values):
                continue
            other = users.setdefault((agent.name, values), key)
            if other != key:
                text = (
                    f"service {other[1]} of group {other[0]} has the same {' and '.join(names)}, "
                    "but the resource agent requires unique values"
                )
                yield key, Mismatch(_key(names[0]), text)


def _diagnosis(service: ServiceKey, mismatch: Mismatch, *, is_error: bool = True) -> Diagnosis:
    if mismatch.key == "agent":
        remedy = "install or repair the resource agent on this node, or configure another one"
    else:
        remedy = f"change {mismatch.key} of this service and run `hamgr config apply`"
    return Diagnosis(service, mismatch.key, mismatch.text, remedy, is_error)


def _key(parameter: str) -> str:
    return f"parameters.{parameter}"


def _unknown_parameters(agent: ResourceAgent, metadata: AgentMetadata) -> Iterator[Mismatch]:
    known = [parameter.name for parameter in metadata.parameters]
    for name in agent.parameters:
        if name in known or name in _COMMON_PARAMETERS:
            continue
        if matches := get_close_matches(name, known, 1):
            hint = f"did you mean {matches[0]}?"
        else:
            hint = f"it accepts {', '.join(sorted(known)) or 'no parameters'}"
        yield Mismatch(_key(name), f"{agent.name} has no such parameter: {hint}")


def _missing_parameters(agent: ResourceAgent, metadata: AgentMetadata) -> Iterator[Mismatch]:
    for parameter in metadata.parameters:
        # Agents such as pgsql and nfsserver mark parameters as required but supply a default.
        if (
            parameter.required
            and not parameter.default
            and not agent.parameters.get(parameter.name)
        ):
            summary = f" ({parameter.summary})" if parameter.summary else ""
            yield Mismatch(_key(parameter.name), f"{agent.name} requires this parameter{summary}")


def _unexpected_values(agent: ResourceAgent, metadata: AgentMetadata) -> Iterator[Mismatch]:
    """Yield no errors, because many agents accept more than they declare.

    The "boolean" `force_unmount` of Filesystem can be "safe", and the default of the "integer"
    `dampen` of ping is "5s".
    """
    for name, value in agent.parameters.items():
        parameter = metadata.parameter(name)
        if parameter is None or (parameter.default and _unmet_type(parameter, parameter.default)):
            continue
        if value and (expected := _unmet_type(parameter, value)):
            yield Mismatch(_key(name), f"{value!r} may be invalid: {agent.name} expects {expected}")


def _unmet_type(parameter: Parameter, value: str) -> str:
    """Return a description of the parameter's type if the value is not of it, otherwise ""."""
    match parameter.type:
        case "integer" if not _INTEGER.fullmatch(value):
            return "an integer"
        case "boolean" if value.lower() not in _BOOLEAN:
            return "true or false"
        case "second" if not _SECONDS.fullmatch(value):
            return "a number of seconds"
        case "select" if parameter.options and value not in parameter.options:
            return f"one of {', '.join(parameter.options)}"
    return ""


def _missing_actions(agent: ResourceAgent, metadata: AgentMetadata) -> Iterator[Mismatch]:
    if agent.promotable and not metadata.promotable:
        yield Mismatch(
            "promotable", f"{agent.name} does not support promote and demote; remove promotable"
        )
    if agent.notify and not metadata.supports("notify"):
        yield Mismatch("notify", f"{agent.name} does not support notify; write notify = false")


def _deprecations(agent: ResourceAgent, metadata: AgentMetadata) -> Iterator[Mismatch]:
    advice = "see its documentation for a replacement"
    if metadata.deprecated:
        yield Mismatch("agent", f"{agent.name} is deprecated; {advice}")
    for parameter in metadata.parameters:
        if parameter.deprecated and parameter.name in agent.parameters:
            yield Mismatch(
                _key(parameter.name), f"this parameter of {agent.name} is deprecated; {advice}"
            )


def _short_timeouts(
    agent: ResourceAgent, metadata: AgentMetadata, timeouts: Mapping[str, Duration]
) -> Iterator[Mismatch]:
    for action, timeout in timeouts.items():
        advised = metadata.advised_timeout(action)
        if timeout < advised:
            yield Mismatch(
                "monitor.timeout" if action == "monitor" else f"{action}_timeout",
                f"the timeout of {timeout / SECOND:g} s is shorter than the "
                f"{advised / SECOND:g} s that {agent.name} advises",
            )
