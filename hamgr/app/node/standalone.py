"""Computes the files that run an exported application on a machine without hamgr. No I/O."""

import shlex
from collections.abc import Iterator
from dataclasses import fields
from typing import Self

from hamgr.app import databases
from hamgr.app.node import generated
from hamgr.app.node.generated import UNITS, GeneratedFile
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.application import Application
from hamgr.config.apps.restrictions import restriction_rules
from hamgr.config.expansion import DROP_FORGED_ADDRESS
from hamgr.model.types import SECOND
from hamgr.options.values import Scalar

_INSTALL = "[Install]\nWantedBy=multi-user.target\n"


class StandaloneApp(Application):
    """An application with the paths and ports that it uses on a machine without hamgr."""

    @classmethod
    def of(cls, app: Application) -> Self:
        """Return the cluster's application `app` as it would run on a machine without hamgr."""
        values = {each.name: getattr(app, each.name) for each in fields(app)}
        values["nodes"] = {}
        return cls(**values)

    @property
    def directory(self) -> str:
        """The directory of the application's settings files."""
        return f"/etc/app-{self.name}"

    @property
    def home(self) -> str:
        """The application's home directory, in which its commands run."""
        return f"/var/lib/app-{self.name}"

    @property
    def files(self) -> str:
        """The parent of the data directories that the cluster's nodes used to share."""
        return f"/srv/app-{self.name}"

    @property
    def modules(self) -> str:
        """The directory of the operator's add-on modules, or "" if there are none."""
        return self.modules_id and f"/opt/app-{self.name}/{self.modules_id}"

    @property
    def wildcard(self) -> str:
        """The application's listening address: loopback, so that users cannot bypass the proxy."""
        return "127.0.0.1"

    @property
    def settings(self) -> dict[str, Scalar]:
        """The settings, with the loopback address in place of each wildcard address."""
        values = super().settings.items()
        return {k: self.wildcard if v in ("0.0.0.0", "::") else v for k, v in values}

    @property
    def local_ports(self) -> dict[str, int]:
        """Always empty: without hamgr, the profile's services are reached without a proxy."""
        return {}

    @property
    def units(self) -> dict[str, str]:
        """The unit of each process, except those that cron starts."""
        return {
            name: each.unit or f"app-{self.name}-{name}.service"
            for name, each in self.processes.items()
            if not self.cron_schedule(name)
        }

    @property
    def proxy_unit(self) -> str:
        """The systemd unit of the HAProxy that terminates TLS and guards the restricted paths."""
        return f"app-{self.name}.service"

    def cron_schedule(self, name: str) -> str:
        """Return the schedule of a process if cron understands it, or else ""."""
        scheduler = self.profile.scheduler.get(name)
        text = str(scheduler.schedule) if scheduler else ""
        return "" if text.startswith("every") else text

    def variables(self, process: str = "") -> dict[str, object]:
        """Return the template variables, with `database.port` set to the database's default."""
        return super().variables(process) | {"database.port": databases.product(self).default_port}


def standalone_files(app: StandaloneApp, secrets: AppSecrets) -> dict[str, GeneratedFile]:
    """Return the settings, the launcher, the units and the entries for cron, by path."""
    files = generated.settings_files(app, secrets)
    for name in (*(name for name, each in app.processes.items() if each.image), ""):
        lines = ["#!/bin/sh", "set -e", f"user=$(id -u {app.user}) group=$(id -g {app.user})"]
        lines += generated.launching_lines(app, name)
        files[app.launcher(name)] = GeneratedFile("\n".join((*lines, "")), 0o700)
    for name, process in app.processes.items():
        if schedule := app.cron_schedule(name):
            command = shlex.join(app.argv(process.command, name)).replace("%", r"\%")
            entry = f"{schedule} root flock -n /run/app-{app.name}-{name}.lock {command}\n"
            files[f"/etc/cron.d/app-{app.name}-{name}"] = GeneratedFile(entry, 0o644)
        elif not process.unit:
            files[f"{UNITS}/{app.units[name]}"] = GeneratedFile("\n".join(_unit(app, name)), 0o644)
    proxy = f"{app.directory}/haproxy.cfg"
    files[proxy] = GeneratedFile("\n".join((*_proxy_lines(app), "")), 0o600)
    unit = f"[Service]\nExecStart=/usr/sbin/haproxy -db -f {proxy}\nRestart=always\n{_INSTALL}"
    files[f"{UNITS}/{app.proxy_unit}"] = GeneratedFile(unit, 0o644)
    return files


def _unit(app: StandaloneApp, name: str) -> Iterator[str]:
    yield from ("[Unit]", "After=network.target postgresql.service mariadb.service")
    yield from ("StartLimitIntervalSec=0", "[Service]", "TimeoutStartSec=1h", "Restart=always")
    scheduler = app.profile.scheduler.get(name)
    interval = str(scheduler.schedule).removeprefix("every ") if scheduler else ""
    yield f"RestartSec={interval or '2s'}"
    if not app.image(name):
        yield "PrivateTmp=yes"
    if before := app.processes[name].before:
        yield f"ExecStartPre={generated.unit_command(app.argv(before, name))}"
    yield f"ExecStart={generated.unit_command(app.argv(generated.command(app, name), name))}"
    yield _INSTALL


def _proxy_lines(app: StandaloneApp) -> Iterator[str]:
    yield from ("global", "user haproxy", "group haproxy", "maxconn 2000")
    yield from ("listen users", "mode http", "timeout connect 5s", "timeout http-request 10s")
    yield from ("timeout client 5m", "timeout tunnel 1h")
    yield f"timeout server {app.response_timeout // SECOND}s"
    yield f"bind :{app.table.https_port} ssl crt {app.certificate_file}"
    if app.table.http_port:
        yield f"bind :{app.table.http_port}"
        yield f"http-request redirect prefix {app.url} unless {{ ssl_fc }}"
    if trusted := " ".join(app.table.trusted_proxies):
        yield f"http-request set-src hdr_ip(x-forwarded-for,-1) if {{ src {trusted} }}"
    yield from map(app.render, app.profile.proxy.directives)
    yield from restriction_rules(app)
    yield "http-request del-header ^(x.real.ip|x.forwarded.*|forwarded|proxy)$ -m reg"
    yield DROP_FORGED_ADDRESS
    yield "http-request set-header X-Forwarded-For %[src]"
    yield "http-request set-header X-Forwarded-Proto https"
    yield "http-request set-header X-Forwarded-Host %[req.fhdr(host)]"
    yield r"http-response replace-header Set-Cookie (.*) '\1; Secure'"
    yield from generated.local_server_lines(app)
