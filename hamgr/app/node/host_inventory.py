"""Lists a machine's ports, certificates, web server rules and cron jobs before its adoption.

The list tells the operator which of them hamgr takes over. Web server rules are only shown, and not
converted to hamgr's settings, because a wrong conversion could expose a restricted path unnoticed.
The functions change nothing, and raise HamgrError or OSError.
"""

import glob
import hashlib
import os
import re
import socket
import ssl
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache
from ipaddress import ip_address
from pathlib import Path

from hamgr import programs
from hamgr.app.health import check_health
from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic, shown_lines
from hamgr.app.node import generated
from hamgr.config.apps.application import Application, bracketed

CRON_TABLES = ("/etc/crontab", "/etc/cron.d/*", "/var/spool/cron/crontabs/*")
CRON_SCRIPTS = ("/etc/cron.*ly/*", "/etc/systemd/system/*.timer")
_PROGRAM_S = 60
_HANDSHAKE_S = 3
_SYSTEM_UNITS = re.compile(r"hamgr.*|systemd-.*|ssh\..*|rpc.*|postgresql@.*|mariadb\.service")
_RULES_REMEDY = (
    "its rules no longer apply; repeat access rules with --restrict, and see "
    "docs/how-to/adopt.md for others"
)


@dataclass(frozen=True, order=True)
class Listener:
    """A TCP port of this machine, with the unit that has opened it."""

    port: int
    address: str
    unit: str

    @property
    def local_address(self) -> str:
        """An address at which this machine reaches the port."""
        return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.address, self.address)


def listeners() -> list[Listener]:
    """Return the open ports in ascending order."""
    found = set()
    for fields in map(str.split, _output("ss", "-Hltn", "--cgroup").splitlines()):
        host, _, port = fields[3].rpartition(":")
        address = host.partition("%")[0].strip("[]").replace("*", "0.0.0.0")
        units = re.findall(r"[^/]+\.(?:service|socket)\b", "".join(fields[5:6]))
        found.add(Listener(int(port), address, units[-1] if units else "a program"))
    return sorted(found)


def port_items(app: Application, found: Sequence[Listener]) -> Iterator[InventoryItem]:
    """Yield an item for each listening port that the adopted application serves or may need."""
    for each in found:
        text = f"port {each.port} of {each.unit}"
        is_old = each.unit in app.adoption.units
        if each.port in app.public_ports or (is_old and ip_address(each.address).is_loopback):
            yield InventoryItem(ItemTopic.PORTS, ItemOutcome.REPLACED, text)
        elif is_old:
            remedy = f"it closes, so point its clients to {app.url}"
            yield InventoryItem(ItemTopic.PORTS, ItemOutcome.NOT_CARRIED, text, remedy)
        elif not _SYSTEM_UNITS.fullmatch(each.unit):
            remedy = "it stays on this node; if the application uses it, provide it on each node"
            yield InventoryItem(ItemTopic.PORTS, ItemOutcome.NOT_CARRIED, text, remedy)


def served_certificate(app: Application, listener: Listener) -> str:
    """Return the certificate that a port presents, in PEM format, or "" if it has no TLS."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with (
        suppress(OSError),
        socket.create_connection((listener.local_address, listener.port), _HANDSHAKE_S) as plain,
        context.wrap_socket(plain, server_hostname=app.table.hostname or None) as secure,
    ):
        return ssl.DER_cert_to_PEM_cert(secure.getpeercert(binary_form=True) or b"")
    return ""


def certificate_items(app: Application, new: str, old: Iterable[str]) -> Iterator[InventoryItem]:
    """Yield an entry of the adoption's plan for each certificate of the old installation.

    `old` has those certificates, and `new` is the one that hamgr will present, all in PEM format.
    """
    text = "the certificate that users get now"
    for each in filter(None, old):
        if "".join(each.split()) in "".join(new.split()):
            remedy = "after each renewal, run `hamgr app configure --renew-certificate`"
            yield InventoryItem(ItemTopic.CERTIFICATE, ItemOutcome.CARRIED, text, remedy)
        elif app.uses_acme:
            remedy = "browsers refuse the site until ACME succeeds; give the present one first"
            yield InventoryItem(ItemTopic.CERTIFICATE, ItemOutcome.NOT_CARRIED, text, remedy)
        elif app.table.certificate:
            replacement = f"{text}, by {app.table.certificate}"
            yield InventoryItem(ItemTopic.CERTIFICATE, ItemOutcome.REPLACED, replacement)
        else:
            remedy = "give --certificate, or browsers will refuse the site until they trust hamgr"
            yield InventoryItem(ItemTopic.CERTIFICATE, ItemOutcome.NOT_CARRIED, text, remedy)


def healthy_origin(app: Application, certificates: dict[Listener, str]) -> str:
    """Return "SCHEME://ADDRESS:PORT" of a listener that passes the health check, or "".

    `certificates` maps each listener of the installation being adopted to its certificate, or to ""
    if it has no TLS.
    """
    for each in sorted(certificates, key=lambda each: each.port != app.table.https_port):
        scheme = "https" if certificates[each] else "http"
        origin = f"{scheme}://{bracketed(each.local_address)}:{each.port}"
        if not check_health(app, origin):
            return origin
    return ""


def nginx_files() -> list[str]:
    """Return the files that NGINX reads."""
    return re.findall(r"(?m)^# configuration file (.+):$", _output("nginx", "-T"))


def apache_files() -> list[str]:
    """Return the files that Apache reads when it starts."""
    return re.findall(
        r"(?m)^ +\((?:\*|\d+)\) (.+)$", _output("apache2ctl", "-t", "-DDUMP_INCLUDES")
    )


def web_server_items(app: Application, own: Sequence[Listener]) -> Iterator[InventoryItem]:
    """Yield items for the operator's web server, PHP and unit settings, which are not adopted."""
    readers = {"nginx.service": nginx_files, "apache2.service": apache_files}
    for unit in app.adoption.units:
        if unit in readers:
            yield from rule_items(readers[unit]())
        elif any(each.unit == unit and each.port in app.public_ports for each in own):
            text = f"the configuration of {unit}"
            yield InventoryItem(ItemTopic.WEB_SERVER, ItemOutcome.NOT_CARRIED, text, _RULES_REMEDY)
        files = _matches(f"/etc/systemd/system/{unit}", f"/etc/systemd/system/{unit}.d/*.conf")
        remedy = "repeat any of the application's options with --set options.NAME=VALUE"
        yield from _file_items(ItemTopic.UNITS, files, remedy)
    for server in app.profile.server.values():
        if root := app.render(server.document_root):
            remedy = "it stays on this node; copy it to each node, or use apache_directives"
            files = _matches(f"{root}/.htaccess", f"{root}/*/.htaccess")
            yield from _file_items(ItemTopic.WEB_SERVER, files, remedy)
            yield from _php_items(remedy)


def rule_items(files: Iterable[str]) -> Iterator[InventoryItem]:
    """Yield an item for each of a web server's `files` that the operator has written or edited."""
    return _file_items(ItemTopic.WEB_SERVER, files, _RULES_REMEDY)


def unshared_items(app: Application) -> Iterator[InventoryItem]:
    """Yield an item for each sibling of a shared directory that hamgr will not replicate or save.

    Only the profile's `code` directories are searched. An example is a plugin's data directory next
    to `uploads` in WordPress's `wp-content`.
    """
    links = [*map(Path, generated.links(app))]
    local = [*map(app.render, (*app.profile.local_paths, *app.table.local_paths))]
    remedy = (
        "it stays on this node, and is in no backup; for data, add a [directory] to the profile"
    )
    for parent in {each.parent for each in links} & {Path(app.render(p)) for p in app.profile.code}:
        for path in sorted({*parent.glob("*")} - {*links, parent / "index.php"}):
            is_empty = path.is_dir() and not any(path.iterdir())
            if not (is_empty or any(fnmatch(str(path), each) for each in local)):
                yield InventoryItem(ItemTopic.FILES, ItemOutcome.NOT_CARRIED, str(path), remedy)


def cron_items() -> Iterator[InventoryItem]:
    """Yield the scheduled commands that no package has installed."""
    remedy = (
        "it stays on this node, without the old login and files; if it belongs to the application, "
        "replace it with a job"
    )
    yield from _file_items(ItemTopic.CRON, _matches(*CRON_TABLES), remedy)
    for file in filter(_is_customized, _matches(*CRON_SCRIPTS)):
        yield InventoryItem(ItemTopic.CRON, ItemOutcome.NOT_CARRIED, file, remedy)


def _php_items(remedy: str) -> Iterator[InventoryItem]:
    # Find the operator's PHP settings by comparing each line with Debian's templates.
    # `_is_customized` does not work here, because dpkg has no checksums of files that were created
    # from templates.
    templates = _matches("/usr/lib/php/*/php.ini-production", "/usr/share/php*/*/*.ini")
    defaults = {line for file in templates for line in _lines(file)}
    for server in ("apache2", "fpm"):
        for file in _matches(f"/etc/php/*/{server}/php.ini", f"/etc/php/*/{server}/conf.d/*.ini"):
            if lines := tuple(line for line in _lines(file) if line not in defaults):
                yield InventoryItem(
                    ItemTopic.WEB_SERVER, ItemOutcome.NOT_CARRIED, file, remedy, lines
                )


def _file_items(topic: ItemTopic, files: Iterable[str], remedy: str) -> Iterator[InventoryItem]:
    for file in filter(_is_customized, files):
        if lines := _lines(file):
            yield InventoryItem(topic, ItemOutcome.NOT_CARRIED, file, remedy, lines)


def _lines(file: str) -> tuple[str, ...]:
    return shown_lines(Path(file).read_text(errors="replace").splitlines())


def _matches(*patterns: str) -> list[str]:
    return sorted(file for each in patterns for file in glob.glob(each) if os.path.isfile(file))


def _is_customized(file: str) -> bool:
    path = Path(file).resolve()
    if path.name.startswith("hamgr") or path.is_relative_to("/usr/share/nginx"):
        return False
    checksum = hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()
    return _packaged_checksums().get(str(path)) != checksum


@cache
def _packaged_checksums() -> dict[str, str]:
    query = ("dpkg-query", "--show", "--showformat=${Conffiles}\n")
    return dict(
        re.findall(r"(?m)^ (\S+) (\w+)", programs.attempt(query, limit_s=_PROGRAM_S).stdout)
    )


def _output(*argv: str) -> str:
    result = programs.run(argv, limit_s=_PROGRAM_S, environment=programs.CLEAN_ENVIRONMENT)
    return result.check().stdout
