"""Validation of the `[app]` tables and their profiles. The generated groups are checked later."""

import configparser
import re
import shlex
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from hamgr.config.apps.application import (
    DATABASE,
    FILES,
    MODULES_ID_CHARS,
    POOLER,
    PROCESS_OFFSET,
    REPORTING_OFFSET,
    Application,
)
from hamgr.config.apps.options import check_options, merged_ini
from hamgr.config.apps.profile import (
    ENVIRONMENT,
    INI,
    MAIN_FILE,
    MAIN_SERVER,
    MODULES_ID,
    VARIABLE,
    WORKERS,
    AppProfile,
    ProfileProcess,
    is_inline,
    profile_path,
)
from hamgr.config.apps.restrictions import check_restrictions, is_valid_path
from hamgr.config.apps.table import MARIADB, PLAIN_PATH, POSTGRESQL, SECOND_PREFIX, AppBackup
from hamgr.drivers.balancer.peer_tls import PORT_MAX
from hamgr.options.backup import validate as validate_backup
from hamgr.options.convert import convert
from hamgr.options.issues import ConfigIssue, Issues, KeyPath, closest_match
from hamgr.options.line_numbers import key_lines, syntax_issue
from hamgr.options.secrets import is_secret
from hamgr.options.values import parse_interface

_APP_NAME = re.compile(r"[a-z][a-z0-9-]{0,15}")
_PART_NAME = re.compile(r"[a-z][a-z0-9_]{0,8}")
"""Together with the application's name, it must fit into the name of a check."""
_RESERVED_PARTS = (DATABASE, POOLER, FILES, "users")
_RESERVED_DATABASES = re.compile(r"postgres|template.|pg_.*|pgbouncer|mysql|sys|root|hamgr.*")
_RESERVED_FILES = re.compile(
    r"run([-.].*)?|environment|(ca|certificate)\.pem|.*\.password|(secret|option)\..*"
    r"|acme\.thumbprint|peer(-ca)?\.pem|peer-tls\.conf"
)
_APACHE_LIMIT = re.compile(r"(?im)^\s*(MaxRequestWorkers|MaxClients|ServerLimit)\b")
_COMMAND_KEYS = (
    "command",
    "before",
    "run",
    "version",
    "initialize",
    "migrate",
    "revoke",
    "neutralize",
)


def check_application(app: Application, issues: Issues) -> bool:
    """Report the mistakes in a table and its profile. Return whether it can be expanded."""
    path = ("app", app.name)
    known = len(issues.errors)
    if not _APP_NAME.fullmatch(app.name):
        issues.error(path, 'is not a valid name; use up to 16 lowercase letters, digits and "-"')
    try:
        if app.table.address:
            parse_interface(app.table.address)
        elif not app.table.hostname:
            issues.error(path, "gives users no URL; set address, hostname or both")
    except ValueError as error:
        issues.error((*path, "address"), str(error))
    if not re.fullmatch(r"[1-9][0-9]{0,3}", str(app.table.settings.get(WORKERS, 1))):
        issues.error((*path, "settings", WORKERS), "is not valid; write a number from 1 to 9999")
    if len(issues.errors) == known and _check_profile(app, issues):
        _check_table(app, path, issues)
        _check_settings(app, path, issues)
        _check_apache_directives(app, (*path, "apache_directives"), issues)
        _check_confinement(app, (*path, "profile"), issues)
        check_options(app, issues)
        check_restrictions(app, issues)
    return len(issues.errors) == known


def check_conflicts(apps: Sequence[Application], issues: Issues) -> bool:
    """Report what two applications must not share. Return whether there is nothing."""
    known = len(issues.errors)
    for index, app in enumerate(apps):
        for other in (each for each in apps[:index] if each.nodes.keys() & app.nodes.keys()):
            if shared := {*app.internal_ports} & {*other.internal_ports}:
                issues.error(
                    ("app", app.name, "first_port"),
                    f"{other.name} also uses port {min(shared)}; choose another first_port, or "
                    "another port in the profile",
                )
            if paths := app.foreign_paths & other.foreign_paths:
                issues.error(
                    ("app", app.name, "profile"),
                    f"{other.name} also needs {min(paths)}; give the applications different "
                    "nodes, or a profile with other paths",
                )
            if app.user == other.user:
                issues.refuse(
                    ("app", app.name, "profile"),
                    f"{other.name} also runs as {app.user}, so each could read the other's files "
                    "and passwords; give them different nodes, or remove `user` from a profile",
                )
            _check_database_separation(app, other, issues)
            is_apart = "" != app.only_address != other.only_address != ""
            if not is_apart and (shared := {*app.public_ports} & {*other.public_ports}):
                issues.error(
                    ("app", app.name, "address"),
                    f"{other.name} also serves users on port {min(shared)}; give each application "
                    "its own address, or its own https_port and http_port",
                )
    return len(issues.errors) == known


def _check_confinement(app: Application, path: KeyPath, issues: Issues) -> None:
    """Refuse the processes that the launcher cannot confine."""
    if app.table.allow_unconfined:
        return
    risk = "so an intruder in it may control the node"
    consent = "or accept that with --set allow_unconfined=true"
    if app.user == "root":
        issues.refuse(path, f"{app.name} runs as root, {risk}; change `user`, {consent}")
    for unit in (each.unit for each in app.processes.values() if each.unit):
        issues.refuse(
            path, f"hamgr cannot fully confine {unit}, {risk}; write a `command`, {consent}"
        )


def _check_database_separation(app: Application, other: Application, issues: Issues) -> None:
    """Refuse two database servers with one system user, if an application could act as that user.

    That needs a superuser's rights. In MariaDB, the owner of a schema can gain them (L320).
    """
    pair = (app, other)
    if app.product != other.product or any(each.table.allow_shared_system_user for each in pair):
        return
    kept = (each.adoption for each in pair if each.adoption.keeps_privileges)
    if app.product == MARIADB:
        cause = "MariaDB lets an application become a superuser"
    elif any(each.privileges or each.privileged_roles for each in kept):
        cause = "one was adopted with --keep-superuser"
    else:
        return
    issues.refuse(
        ("app", app.name, "database"),
        f"the databases of {other.name} and {app.name} have the same system user, and {cause}, so "
        "an intruder could reach both and their backups; give them different nodes, or accept "
        "that with --set allow_shared_system_user=true",
    )


def _check_table(app: Application, path: KeyPath, issues: Issues) -> None:
    table = app.table
    profile = app.profile
    if app.product not in profile.database.products:
        products = " or ".join(f'"{each}"' for each in profile.database.products)
        issues.error((*path, "database"), f"the profile does not support it; write {products}")
    if table.backup:
        _check_backup(app, (*path, "backup"), issues)
    found = (app.product, app.database_name, app.database_user, app.database_port)
    for key, value in zip(("product", "name", "user", "port"), found, strict=True):
        if getattr(table.database, key) not in ("", None, value):
            issues.error(
                (*path, "database"), f"the adopted one has the {key} {value}; remove {key}"
            )
    if app.uses_acme:
        _check_acme(app, (*path, "certificate"), issues)
    _check_reporting(app, (*path, "database", "reporting_from"), issues)
    if table.certificate_key and not table.certificate:
        issues.error((*path, "certificate_key"), "has no effect without certificate; add that key")
    for name in {app.database_name, app.database_user}:
        if _RESERVED_DATABASES.fullmatch(name):
            issues.error(
                (*path, "database"),
                f'the name "{name}" is reserved; write database = {{ name = "app", user = "app" }}',
            )


def _check_acme(app: Application, path: KeyPath, issues: Issues) -> None:
    table = app.table
    if not re.search(r"[a-z]", table.hostname):
        issues.error(path, "ACME needs a name in the DNS; give --hostname")
    if not table.acme.email:
        issues.error(path, "ACME needs a contact; give --set acme.email=ADDRESS")
    if not (table.acme.dns or table.http_port):
        issues.error(path, "the HTTP challenge needs http_port; set that key, or acme.dns")
    if table.certificate_key:
        issues.error(path, "ACME creates its own key; remove certificate_key")


def _check_reporting(app: Application, path: KeyPath, issues: Issues) -> None:
    for network in app.table.database.reporting_from:
        try:
            ip_network(network)
        except ValueError as error:
            issues.error(path, f'{error}; write a network such as "10.0.5.0/24"')


def _check_backup(app: Application, path: KeyPath, issues: Issues) -> None:
    known = len(issues.errors)
    backup = convert(AppBackup, app.table.backup, issues, path)
    if backup is None or len(issues.errors) > known:
        return
    if backup.repository.startswith("tls://"):
        issues.error(
            (*path, "repository"),
            "is a repository host, which cannot store files; run an S3 server on that host, or "
            "mount a directory from it",
        )
        return
    validate_backup(backup, path, issues)
    _check_second_repository(backup, path, issues)
    if not backup.encryption_key_file:
        issues.error(path, "has no encryption_key_file; `hamgr app configure --backup` creates one")


def _check_second_repository(first: AppBackup, path: KeyPath, issues: Issues) -> None:
    if (second := first.second) is None:
        return
    here = (*path, "second_repository")
    if second.repository.startswith("tls://"):
        issues.error(here, 'cannot be a repository host; write "/PATH" or "s3://BUCKET/PATH"')
        return
    found = Issues({})
    validate_backup(second, (), found)
    for error in found.errors:
        issues.error((*path, f"{SECOND_PREFIX}{error.key}"), error.text)
    outer, inner = sorted(Path(each.s3_endpoint, each.repository) for each in (first, second))
    if inner.is_relative_to(outer):
        issues.error(here, "overlaps with backup.repository; choose other storage")


def _check_settings(app: Application, path: KeyPath, issues: Issues) -> None:
    profile = app.profile
    if not re.fullmatch(f"([0-9a-f]{{{MODULES_ID_CHARS}}})?", app.modules_id):
        remedy = "set it with `hamgr app upgrade --modules`"
        issues.error((*path, "settings", MODULES_ID), f"is not a hash; {remedy}")
    # An older file or revision would start the former software on the migrated data.
    upgraded = {k: v for each in app.stored_releases.values() for k, v in each.settings.items()}
    for name, value in upgraded.items():
        if name in profile.settings and app.table.settings.get(name) != value:
            issues.error(
                (*path, "settings", name),
                f"has been set by an upgrade; write {value}, or use `hamgr app upgrade`",
            )
    for name, value in app.table.settings.items():
        if name not in profile.settings:
            valid = ", ".join(profile.settings) or "none"
            issues.error((*path, "settings", name), f"is unknown; the profile's settings: {valid}")
        elif not str(value).isprintable():
            issues.error((*path, "settings", name), "contains a line break; write it on one line")
        elif isinstance(value, str) and is_secret(name, value):
            issues.error(
                (*path, "settings", name),
                "looks like a secret, which all readers of the configuration would see; use "
                "`hamgr app configure --secret-option`",
            )


def _check_profile(app: Application, outer: Issues) -> bool:
    file = profile_path(app.table.profile)
    text = app.texts.get(MAIN_FILE, "")
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        outer.include(str(file), [syntax_issue(text, error)])
        return False
    issues = Issues(tree, cache(lambda: key_lines(text)))
    declared = convert(AppProfile, tree, issues)
    if declared is not None:
        _check_parts(app, issues)
        _check_combinations(app.profile, issues)
        if declared.workers and WORKERS in declared.settings:
            issues.error(("settings", WORKERS), "is derived from [workers]; remove one of them")
        _check_concurrency(app, issues)
        _check_files(app, issues)
        _check_caches(app, issues)
        _check_closed_paths(app.profile, issues)
        _check_code_directories(app.profile, issues)
        if not issues.errors:
            _check_options_file(app, issues)
        _check_requests(app.profile, issues)
        for path, value in _strings(tree, ()):
            _check_text(app, path, value, issues)
        for source, template in app.texts.items():
            if source != MAIN_FILE:
                outer.include(str(file.with_name(source)), _template_errors(app, template))
    outer.include(str(file), issues.errors)
    return not issues.errors


def _check_apache_directives(app: Application, path: KeyPath, issues: Issues) -> None:
    lines = app.table.apache_directives
    if lines and not any(each.document_root for each in app.profile.server.values()):
        issues.error(path, "has no effect, because the profile does not use Apache; remove it")
    if any(map(_APACHE_LIMIT.search, lines)):
        issues.error(path, "sets a number of workers; use settings.workers")


def _check_code_directories(profile: AppProfile, issues: Issues) -> None:
    for name, directory in profile.directory.items():
        if directory.code and not directory.path:
            issues.error(("directory", name, "code"), "has no effect without path; add that key")
    if profile.modules and profile.modules.directory not in ("", *profile.directory):
        issues.error(("modules", "directory"), "is unknown; write the name of a [directory]")


def _check_closed_paths(profile: AppProfile, issues: Issues) -> None:
    if not all(map(is_valid_path, profile.proxy.closed_paths)):
        issues.error(("proxy", "closed_paths"), 'is not valid; write paths such as "/install/"')
    try:
        re.compile(f"({profile.proxy.ignored_prefix})")
    except re.error as error:
        issues.error(("proxy", "ignored_prefix"), f"is not valid: {error}; correct it")


def _check_options_file(app: Application, issues: Issues) -> None:
    declared = app.profile.options
    path = ("options", "file")
    if declared.format == ENVIRONMENT:
        return
    text = app.templates.get(app.template_path(declared.file))
    if text is None:
        issues.error(path, "names no template; write a key of [templates]")
    elif declared.format == INI:
        try:
            merged_ini(app.render(text), {}, "")
        except configparser.Error:
            issues.error(path, "is not an INI file with sections; correct it, or the format")
    elif "options" not in VARIABLE.findall(text):
        issues.error(path, "has no place for the options; add the line {{options}} to it")


def _check_parts(app: Application, issues: Issues) -> None:
    profile = app.profile
    seen = list(_RESERVED_PARTS)
    products = profile.database.products
    if not products or not {*products} <= {POSTGRESQL, MARIADB}:
        issues.error(("database", "products"), f'must list "{POSTGRESQL}", "{MARIADB}" or both')
    if MAIN_SERVER not in profile.server and not issues.lost_item(("server",)):
        issues.error(("server",), f"nothing serves users; add a table [server.{MAIN_SERVER}]")
    if max(app.ports.values(), default=0) > PORT_MAX:
        issues.error(("server",), f"a port leaves no room for its TLS port; stay below {PORT_MAX}")
    if len(app.ports) + len(app.local_ports) > REPORTING_OFFSET - PROCESS_OFFSET:
        issues.error(("server",), "there are too many servers and services; combine some")
    for kind in ("server", "service", "scheduler"):
        for name, process in getattr(profile, kind).items():
            if name in seen:
                issues.error((kind, name), f"is in use; write a name other than {', '.join(seen)}")
            elif not _PART_NAME.fullmatch(name):
                remedy = "write up to 9 lowercase letters and digits"
                issues.error((kind, name), f"is not a valid name; {remedy}")
            seen.append(name)
            if name in app.processes:
                _check_process(process, bool(app.image(name)), (kind, name), issues)
            elif not process.routes:
                issues.error((kind, name), "has neither a command nor routes; add one of them")


def _check_single_server(profile: AppProfile, issues: Issues) -> None:
    for name in profile.service:
        issues.error(
            ("service", name),
            f"could run on another node than the single server; write [server.{name}]",
        )
    # The inspection of the code loads Apache and PHP itself, and an image is compared by its ID.
    lacks_test = not (profile.commands.version or profile.image)
    for name, server in profile.server.items() if lacks_test else ():
        if (server.command or server.unit) and not server.image:
            issues.error(
                ("server", name),
                "does not run on idle nodes, so a missing library there would go unnoticed; set "
                "commands.version to a command that loads the application",
            )
    # A new server waits for a lock that the schedulers hold among the shared files. A scheduler
    # that cannot take the lock could change the data on its old node, unseen by the new caches.
    for name, scheduler in profile.scheduler.items():
        if scheduler.unit or scheduler.image or profile.image or not profile.directory:
            issues.error(
                ("scheduler", name),
                "could still run when the single server has moved; give the profile a [directory] "
                f"and the scheduler a command without an image, or write [server.{name}]",
            )


def _check_combinations(profile: AppProfile, issues: Issues) -> None:
    for name in sorted({*profile.replaceable_secrets} - {*profile.secrets}):
        issues.error(("replaceable_secrets",), f"{name} is not in `secrets`; correct the name")
    if profile.single_server:
        _check_single_server(profile, issues)
    for name, pattern in profile.adopt.secrets.items():
        with suppress(re.error):
            if name in profile.secrets and re.compile(pattern).groups == 1:
                continue
        remedy = "name one of `secrets`, and write a regular expression with one group"
        issues.error(("adopt", "secrets", name), f"is not valid; {remedy}")
    for name, server in profile.server.items():
        if server.unit and not server.port and (server.routes or name == MAIN_SERVER):
            issues.error(("server", name), "has an existing unit; add its port")
    for name, scheduler in profile.scheduler.items():
        if scheduler.schedule and (
            scheduler.unit or scheduler.before or scheduler.restart_with_primary
        ):
            issues.error(
                ("scheduler", name, "schedule"),
                "excludes unit, before and restart_with_primary; write only a command",
            )


def _check_requests(profile: AppProfile, issues: Issues) -> None:
    for path, pattern in profile.adopt.requests.items():
        with suppress(re.error):
            re.compile(pattern)
            if path.startswith("/"):
                continue
        remedy = "write a path that begins with /, and a regular expression"
        issues.error(("adopt", "requests", path), f"is not valid; {remedy}")


def _check_concurrency(app: Application, issues: Issues) -> None:
    for name, server in app.profile.server.items():
        if any(map(_APACHE_LIMIT.search, server.directives)):
            issues.error(
                ("server", name, "directives"),
                "sets a number of workers that the proxy would not know; use settings.workers",
            )
        with suppress(ValueError):
            if app.concurrency(name) >= 0:
                continue
        issues.error(
            ("server", name, "concurrency"),
            'is not a number; write one, or a product such as "{{settings.workers}} * 8"'
            " of settings that are numbers",
        )


def _check_process(process: ProfileProcess, has_image: bool, path: KeyPath, issues: Issues) -> None:
    keys = [key for key in ("command", "unit", "document_root") if hasattr(process, key)]
    given = [key for key in keys if getattr(process, key)]
    if has_image and given not in ([], ["command"]):
        issues.error((*path, given[-1]), "is not possible in a container; write a command")
    elif not has_image and len(given) != 1 and not issues.rejected_below(path):
        issues.error(path, f"needs an image or exactly one of {', '.join(keys)}; correct that")


def _check_files(app: Application, issues: Issues) -> None:
    profile = app.profile
    for name, source in profile.templates.items():
        is_plain = re.fullmatch(r"\w[\w.-]*", name, re.ASCII) or PLAIN_PATH.admits(name)
        if not is_plain or _RESERVED_FILES.fullmatch(name):
            issues.error(("templates", name), "is reserved or not a plain name; write another")
        elif not is_inline(source) and source not in app.texts:
            issues.error(("templates", name), f"{source} is not a file beside the profile; add it")
    for key in ("environment", "directory", "cache", "secrets"):
        for name in getattr(profile, key):
            if not (name.isascii() and name.isidentifier()):
                issues.error((key, name), f'"{name}" is not valid; use letters, digits and _')
    for name, text in profile.environment.items() if app.images else ():
        if re.search(r"[\r\n]", app.render(text)):
            issues.error(("environment", name), "must be one line in a container; use a template")


def _check_caches(app: Application, issues: Issues) -> None:
    shared = [Path(app.files, name) for name in app.profile.directory]
    links = (each.path for each in app.profile.directory.values() if each.path)
    kept = [*shared, *map(Path, (*links, *app.profile.templates, app.directory, app.home))]
    for name, path in app.cache_paths.items():
        key = ("cache", name, "path")
        others = [each for other, each in app.cache_paths.items() if other != name]
        contained = [each for each in (*kept, *others) if each.is_relative_to(path)]
        if not app.profile.single_server:
            issues.error(
                ("cache", name),
                "would keep on one node what another has invalidated; set single_server = true, or "
                "use a [directory] with backup = false",
            )
        elif contained:
            issues.error(key, f"includes {contained[0]}; name a directory with only this cache")
        elif any(map(path.is_relative_to, shared)):
            continue
        elif path.is_relative_to(app.files):
            issues.error(key, "is in no [directory]; begin it with the name of one, or with /")
        elif app.image():
            issues.error(key, "is in the container, which is new at each start; remove this cache")


def _check_text(app: Application, path: KeyPath, text: str, issues: Issues) -> None:
    key = next(step for step in reversed(path) if isinstance(step, str))
    is_private = path[0] in ("environment", "templates") or key == "stdin"
    for name in VARIABLE.findall(text):
        if error := _variable_error(app, name):
            issues.error(path, error)
        elif name == "options" and path[0] != "templates":
            issues.error(path, "{{options}} has no value here; use it in a template")
        elif name in app.secret_names and not is_private:
            remedy = "pass it in environment, a template or stdin"
            issues.error(path, f"other users could see {{{{{name}}}}} here; {remedy}")
    if key in _COMMAND_KEYS and path[0] in ("server", "service", "scheduler", "commands"):
        try:
            shlex.split(app.render(text))
        except ValueError:
            issues.error(path, "has a quote that is not closed; close it")


def _template_errors(app: Application, template: str) -> Iterator[ConfigIssue]:
    for number, line in enumerate(template.split("\n"), 1):
        for name in VARIABLE.findall(line):
            if error := _variable_error(app, name):
                yield ConfigIssue(line=number, key="", text=error)


def _variable_error(app: Application, name: str) -> str:
    if name in (known := [*app.variables(), *app.secret_names, "options"]):
        return ""
    match = closest_match(name, known)
    hint = f"did you mean {{{{{match}}}}}?" if match else f"the variables are {', '.join(known)}"
    return f"{{{{{name}}}}} is not a variable; {hint}"


def _strings(value: Any, path: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _strings(item, (*path, key))
