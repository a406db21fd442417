"""The application's own options, such as its mail server: their validation and text. No I/O."""

import configparser
import io
import math
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase

from hamgr.config.apps.application import OPTION_PREFIX, Application
from hamgr.config.apps.profile import ENVIRONMENT, INI, PHP, PYTHON
from hamgr.options.issues import Issues
from hamgr.options.secrets import is_secret
from hamgr.options.values import Scalar

CODE = "options.code"
"""The key in `AppSecrets.values` of the PHP or Python code from `--options-file`."""
_OWN_VARIABLES = ("HOME", "USER", "HAMGR_*", "PGHOST", "PGPORT", "PGUSER", "PGPASSWORD")
_DATABASE_VARIABLES = ("PGDATABASE", "MYSQL_*")


def is_valid_name(app: Application, name: str) -> bool:
    """Return whether the profile's format can express an option with this name."""
    declared = app.profile.options
    if declared.format != INI:
        return name.isascii() and name.isidentifier()
    has_section = "." in name or bool(declared.section)
    return has_section and bool(re.fullmatch(r"(\w[\w -]*\.)?\w[\w.-]*", name, re.ASCII))


def is_reserved(app: Application, name: str) -> bool:
    """Return whether hamgr must choose the option's value, as for the address of the database."""
    declared = app.profile.options
    patterns = declared.reserved
    if declared.format == ENVIRONMENT:
        patterns += _OWN_VARIABLES + _DATABASE_VARIABLES
    short = name.removeprefix(f"{declared.section}.").lower()
    return any(fnmatchcase(short, each.lower()) for each in patterns)


def looks_secret(name: str, value: Scalar) -> bool:
    """Return whether an option appears to be, or to contain, a password or key."""
    return isinstance(value, str) and is_secret(name.replace(".", "_"), value)


def check_options(app: Application, issues: Issues) -> None:
    """Report the mistakes in `options` and `secret_options`. No message repeats a value."""
    table = app.table
    for key in ("options", "secret_options"):
        for name in getattr(table, key):
            if not is_valid_name(app, name):
                form = "SECTION.NAME" if app.profile.options.format == INI else "letters and _"
                issues.error(("app", app.name, key), f'"{name}" is not a valid name; write {form}')
            elif is_reserved(app, name):
                issues.error(
                    ("app", app.name, key),
                    f"{name} is set by hamgr; remove it, and see whether the [app] table or the "
                    "profile's settings have a key for it",
                )
    for name, value in table.options.items():
        path = ("app", app.name, "options", name)
        if name in table.secret_options:
            issues.error(path, "is also in secret_options; remove one of them")
        elif not str(value).isprintable():
            issues.error(path, "contains a line break; write it on one line")
        elif isinstance(value, float) and not math.isfinite(value):
            issues.error(path, "is not a finite number; write it in quotes")
        elif looks_secret(name, value):
            issues.error(
                path,
                "looks like a secret, which all readers of the configuration would see; run "
                f"`hamgr app configure --secret-option {name}=FILE`",
            )


def option_variables(app: Application, secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the options that the application gets as environment variables."""
    if app.profile.options.format != ENVIRONMENT:
        return {}
    return {name: _plain(value) for name, value in _values(app, secrets).items()}


def rendered_templates(app: Application, secrets: Mapping[str, str], code: str) -> dict[str, str]:
    """Return the text of each generated file, with the options, by its path.

    `secrets` has the secret variables, and `code` is the text from `--options-file`.
    """
    declared = app.profile.options
    values = _values(app, secrets)
    lines = []
    if declared.format == PHP:
        lines = [f"define('{name}', {_php(value)});" for name, value in values.items()]
        lines.append(code.strip().removeprefix("<?php").removesuffix("?>"))
    elif declared.format == PYTHON:
        lines = [code, *(f"{name} = {value!r}" for name, value in values.items())]
    variables = {**secrets, "options": "\n".join(lines)}
    texts = {path: app.render(text, "", variables) for path, text in app.templates.items()}
    if declared.format == INI and values:
        path = app.template_path(declared.file)
        texts[path] = merged_ini(texts[path], values, declared.section)
    return texts


def merged_ini(text: str, values: Mapping[str, Scalar], default_section: str) -> str:
    """Return an INI file in which `values` are set. Raises configparser.Error.

    Appending would not do, because applications refuse a repeated section or key.
    """
    parser = configparser.RawConfigParser()
    parser.optionxform = str  # type: ignore[method-assign, assignment]
    parser.read_string(text)
    for name, value in values.items():
        section, key = name.split(".", 1) if "." in name else (default_section, name)
        parser.read_dict({section: {}})
        known = (each for each in parser[section] if each.lower() == key.lower())
        parser[section][next(known, key)] = _plain(value)
    result = io.StringIO()
    parser.write(result)
    return result.getvalue()


def _values(app: Application, secrets: Mapping[str, str]) -> dict[str, Scalar]:
    hidden = {name: secrets[OPTION_PREFIX + name] for name in app.table.secret_options}
    return {**app.table.options, **hidden}


def _plain(value: Scalar) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _php(value: Scalar) -> str:
    if isinstance(value, str):
        return "'" + re.sub(r"['\\]", r"\\\g<0>", value) + "'"
    return _plain(value)
