"""Registers each group with the local Consul agent, tagged with this node's role.

Source: the Consul manual, "Service - Agent HTTP API" and "Check - Agent HTTP API".
"""

import asyncio
import http.client
import re
import ssl
import time
import urllib.request
from typing import NoReturn
from urllib.error import HTTPError

import msgspec

from hamgr.client.agent import AgentDown
from hamgr.config.monitoring import ConsulSettings
from hamgr.model.types import MILLISECOND, GroupName
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.web.monitoring.integration import IntegrationError, RetryLog, read_credential
from hamgr.web.monitoring.roles import Role, local_role
from hamgr.web.monitoring.source import AgentSource

INTERVAL_S = 1.0
TIMEOUT_S = 2.0
_FORGET_AFTER = "10m"
"""Consul removes a service that stays critical this long, such as a group deleted meanwhile."""


class ConsulRegistrar:
    """Keeps the services of this node in Consul current."""

    def __init__(self, settings: ConsulSettings, cluster: str, source: AgentSource) -> None:
        """Raises IntegrationError if the token or the CA certificate cannot be used."""
        self._settings = settings
        self._cluster = cluster
        self._source = source
        token = read_credential(settings.token_file).strip() if settings.token_file else ""
        if not (token.isascii() and token.isprintable()):
            raise IntegrationError(f"{settings.token_file} must contain only the token")
        self._headers = {"X-Consul-Token": token} if token else {}
        handlers: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
        if settings.ca_file:
            try:
                context = ssl.create_default_context(cadata=read_credential(settings.ca_file))
            except (ssl.SSLError, TypeError):
                raise IntegrationError(
                    f"{settings.ca_file} holds no certificate", "provide one in PEM format"
                ) from None
            handlers.append(urllib.request.HTTPSHandler(context=context))
        self._opener = urllib.request.build_opener(*handlers)
        self._tags: dict[GroupName, str | None] = {}
        """The tag under which each group is registered; None if it must be registered again."""
        self._errors = RetryLog(f"Consul at {settings.url}")

    async def run(self) -> NoReturn:
        """Update Consul until cancelled."""
        while True:
            self._errors.update(await asyncio.to_thread(self.update, await self._roles()))
            await asyncio.sleep(INTERVAL_S)

    def update(self, roles: list[Role]) -> str:
        """Publish these roles and remove other groups. Blocks, and returns the error or ""."""
        error = ""
        try:
            for role in roles:
                try:
                    self._publish(role)
                except HTTPError as refusal:
                    # A restarted Consul agent may have forgotten the service.
                    self._tags[role.group] = None
                    with refusal:
                        error = f"{refusal}: {refusal.read(200).decode(errors='replace').strip()}"
            for group in self._tags.keys() - {role.group for role in roles}:
                del self._tags[group]
                self._put(f"service/deregister/{self._id(group)}")
        except (OSError, http.client.HTTPException) as failure:
            return str(failure)
        return error

    async def _roles(self) -> list[Role]:
        try:
            agent = await self._source.local_status()
        except AgentDown as error:
            return [
                Role(group=group, node=None, role="none", reason=str(error)) for group in self._tags
            ]
        status = build_status(StatusInputs.from_agent(agent))
        now = time.monotonic_ns()
        groups = (group.name for group in agent.spec.groups if agent.node in group.nodes)
        return [local_role(agent, status, group, now) for group in groups]

    def _publish(self, role: Role) -> None:
        tag = "" if role.role == "none" else role.role
        service_id = self._id(role.group)
        if self._tags.get(role.group) != tag:
            self._tags[role.group] = None
            service = {
                "ID": service_id,
                # Consul's DNS serves only names of letters, digits and hyphens.
                "Name": re.sub(r"[._]", "-", role.group),
                "Tags": [tag] if tag else [],
                "Port": self._settings.ports.get(role.group, 0),
                "Meta": {"hamgr_cluster": self._cluster},
                "Check": {
                    "TTL": f"{self._settings.ttl // MILLISECOND}ms",
                    "DeregisterCriticalServiceAfter": _FORGET_AFTER,
                },
            }
            self._put("service/register", service)
            self._tags[role.group] = tag
        state = "passing" if tag and not role.reason else "critical"
        self._put(f"check/update/service:{service_id}", {"Status": state, "Output": role.reason})

    def _id(self, group: GroupName) -> str:
        return f"hamgr:{self._cluster}:{group}"

    def _put(self, path: str, body: object = None) -> None:
        request = urllib.request.Request(
            f"{self._settings.url.rstrip('/')}/v1/agent/{path}",
            None if body is None else msgspec.json.encode(body),
            {"Content-Type": "application/json", **self._headers},
            method="PUT",
        )
        self._opener.open(request, timeout=TIMEOUT_S).close()
