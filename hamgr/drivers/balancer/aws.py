"""Amazon Elastic Load Balancing: the targets of one target group, through boto3.

Source: Elastic Load Balancing API Reference, version 2015-12-01.
"""

import math
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from hamgr.drivers.balancer.cloud import API_TIMEOUT_S, ATTEMPTS, Cloud
from hamgr.drivers.balancer.pool import Backend, Pool
from hamgr.drivers.balancer.provider import BackendHealth, BackendTraffic, ProviderError
from hamgr.drivers.balancer.settings import Algorithm, AwsSettings
from hamgr.model.types import SECOND

_ATTRIBUTES: dict[str, dict[str, str]] = {
    Algorithm.ROUND_ROBIN: {"load_balancing.algorithm.type": "round_robin"},
    Algorithm.LEAST_CONNECTIONS: {"load_balancing.algorithm.type": "least_outstanding_requests"},
    Algorithm.IP_HASH: {"stickiness.enabled": "true", "stickiness.type": "source_ip"},
}
_HEALTH = {
    "healthy": BackendHealth.UP,
    "unavailable": BackendHealth.UP,
    "initial": BackendHealth.STARTING,
}
_DRAINING = ("draining", "unhealthy.draining")

Target = tuple[str, int]


class Aws(Cloud[AwsSettings]):
    """Registers the active backends and deregisters the other candidates."""

    settings_type = AwsSettings
    _client: Any = None
    _endpoint = ""

    def apply(self, pool: Pool) -> dict[str, BackendTraffic]:
        """Change the targets that differ from the pool. Other targets are left alone."""
        states = self._states()
        registered = {target for target, state in states.items() if state not in _DRAINING}
        active = {self._target(each) for each in pool if each.is_active}
        inactive = {self._target(each) for each in pool} - active
        changes = {"register_targets": active - registered}
        changes["deregister_targets"] = inactive & registered
        errors = []
        for operation, targets in changes.items():
            # One call per target, because a stopped instance would make the whole call fail.
            for name, port in sorted(targets):
                try:
                    self._call(operation, Targets=[{"Id": name, "Port": port}])
                except ProviderError as error:
                    errors.append(error)
        if errors:
            raise errors[0]
        states = self._states() if any(changes.values()) else states
        return {
            each.name: BackendTraffic(
                health=_HEALTH.get(state or "initial", BackendHealth.DOWN),
                connections=None if state else 0,
            )
            for each in pool
            for state in [states.get(self._target(each))]
        }

    def update_settings(self) -> None:
        """Change the target group's health check and attributes where they differ."""
        settings = self.settings
        if check := self.role_check():
            wanted = {
                "HealthCheckProtocol": "HTTP",
                "HealthCheckPort": str(check[0]),
                "HealthCheckPath": check[1],
                "Matcher": {"HttpCode": "200"},
            }
            arns = [settings.target_group]
            (group,) = self._call("describe_target_groups", TargetGroupArns=arns)["TargetGroups"]
            if any(group.get(key) != value for key, value in wanted.items()):
                self._call("modify_target_group", **wanted)
        attributes = {
            "deregistration_delay.timeout_seconds": str(math.ceil(settings.drain_time / SECOND)),
            **_ATTRIBUTES.get(settings.algorithm, {}),
        }
        if not settings.is_http:
            attributes["deregistration_delay.connection_termination.enabled"] = "true"
        entries = [{"Key": key, "Value": value} for key, value in attributes.items()]
        current = self._call("describe_target_group_attributes")["Attributes"]
        if any(entry not in current for entry in entries):
            self._call("modify_target_group_attributes", Attributes=entries)

    def _target(self, backend: Backend) -> Target:
        return self.settings.instances.get(backend.name, backend.host), backend.port

    def _states(self) -> dict[Target, str]:
        return {
            (entry["Target"]["Id"], entry["Target"].get("Port")): entry["TargetHealth"]["State"]
            for entry in self._call("describe_target_health")["TargetHealthDescriptions"]
            if entry["TargetHealth"].get("Reason") != "Target.NotRegistered"
        }

    def _call(self, operation: str, **arguments: Any) -> Any:
        arn = self.settings.target_group
        if "TargetGroupArns" not in arguments:
            arguments["TargetGroupArn"] = arn
        try:
            if self._client is None or self._endpoint != self.settings.endpoint:
                self._endpoint = self.settings.endpoint
                config = Config(
                    connect_timeout=API_TIMEOUT_S,
                    read_timeout=API_TIMEOUT_S,
                    retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
                )
                session = boto3.Session(region_name=arn.split(":")[3])
                self._client = session.client(
                    "elbv2", endpoint_url=self._endpoint or None, config=config
                )
            return getattr(self._client, operation)(**arguments)
        except ClientError as error:
            raise ProviderError(str(error)) from None
        except BotoCoreError as error:
            self._client = None  # A new client looks for credentials again.
            raise ProviderError(str(error)) from None
