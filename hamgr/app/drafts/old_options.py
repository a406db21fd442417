"""Reads the options of the installation being adopted. Its files are parsed, never executed."""

import configparser
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic, may_have_secret, shown_lines
from hamgr.config.apps import options
from hamgr.config.apps.application import OPTION_PREFIX, Application
from hamgr.config.apps.profile import ENVIRONMENT, INI, PHP, PYTHON
from hamgr.model.types import SECOND
from hamgr.options.values import Scalar

_UNLIMITED_S = 24 * 3600
"""The proxy's response timeout for an adopted application that had no time limit. The proxy needs a
finite value."""
_PHP_TOKEN = re.compile(
    r"""(?P<ignored> /\*.*?\*/ | (?://|\#)[^\n]* | <\?php | \?> )
    | '(?:\\.|[^'\\])*' | "(?:\\.|[^"\\])*" | \w+ | .""",
    re.VERBOSE | re.DOTALL,
)
_PHP_CONSTANT = re.compile(
    r"""define \s* \( \s* ['"](?P<name>\w+)['"] \s* , \s*
    (?: '(?P<escaped>(?:\\.|[^'\\])*)' | "(?P<plain>[^"\\$]*)"
      | (?P<number>0|-?[1-9]\d{0,17}) | (?P<switch>true|false) ) \s* \) \s* ;""",
    re.VERBOSE | re.IGNORECASE,
)
_PHP_UNCERTAIN = {"endif", "endswitch", "endforeach", "endfor", "endwhile", "goto"}


@dataclass
class OldOptions:
    """The options of the installation being adopted, and their translation for hamgr."""

    found: dict[str, Scalar] = field(default_factory=dict)
    keys: dict[str, object] = field(default_factory=dict)
    """The keys to set in the new `[app]` table, such as "options.NAME", with their values."""
    secrets: dict[str, str] = field(default_factory=dict)
    """The values of the options that look like secrets. They are stored in `AppSecrets.values`."""
    items: list[InventoryItem] = field(default_factory=list)
    """The entries of the adoption's plan for the options that are replaced or not carried over."""

    def lose(self, text: str, remedy: str, lines: tuple[str, ...] = ()) -> None:
        """Add a "not carried over" entry to the adoption's plan. The operator must accept it."""
        self.items.append(
            InventoryItem(ItemTopic.OPTIONS, ItemOutcome.NOT_CARRIED, text, remedy, lines)
        )


def read_options(app: Application, files: Sequence[str]) -> OldOptions:
    """Read the configuration `files` of the installation being adopted. Raises OSError."""
    result = OldOptions()
    for file in files:
        text = Path(file).read_text(encoding="utf-8-sig", errors="replace")
        values, rest = _parse(app, text)
        result.found |= values
        if lines := shown_lines(_without_secrets(app, rest).splitlines()):
            result.lose(f"these lines of {file}", _remedy(app, file), lines)
    if not files:
        result.lose("all, because no configuration file was found", "name it with --config")
    _sort(app, result)
    limit = str(result.found.get(app.profile.adopt.timeout_option, ""))
    seconds = (int(limit) or _UNLIMITED_S) if limit.isdecimal() else 0
    if seconds * SECOND > app.profile.proxy.response_timeout:
        result.keys["response_timeout"] = f"{seconds}s"
    return result


def _remedy(app: Application, file: str) -> str:
    """Return what to do about the lines of an old configuration file that are not carried over."""
    declared = app.profile.options
    if declared.format in (PHP, PYTHON):
        return "repeat what you need with --options-file"
    if declared.format == INI:
        return "repeat what you need with --set options.NAME="
    if file in app.templates:
        return "the profile's template replaces this file; add what you need there"
    return (
        "the file stays on this node, and is in no backup; if the application reads it, copy it "
        "to each node and list it in the profile's `code`; set variables with --set options.NAME="
    )


def _sort(app: Application, result: OldOptions) -> None:
    replaced = []
    hidden = {*app.table.secret_options}
    for name, value in result.found.items():
        if options.is_reserved(app, name) or name in app.profile.environment:
            replaced.append(name)
        elif not (options.is_valid_name(app, name) and str(value).isprintable()):
            result.lose(name, "write it on one line, with a plain name")
        elif _is_secret(name, value):
            hidden.add(name)
            result.secrets[OPTION_PREFIX + name] = str(value)
        elif name not in hidden:
            result.keys[f"options.{name}"] = value
        if name not in replaced and _names_local_file(value):
            remedy = f"put it on each node, where {app.user} can use it"
            result.lose(f"{value}, which the option {name} names", remedy)
    if hidden:
        result.keys["secret_options"] = sorted(hidden)
    if replaced:
        result.items.append(
            InventoryItem(ItemTopic.OPTIONS, ItemOutcome.REPLACED, ", ".join(replaced))
        )


def _is_secret(name: str, value: Scalar) -> bool:
    if not (isinstance(value, str) and value):
        return False
    return options.looks_secret(name, value) or may_have_secret(f"{name}={value}")


def _names_local_file(value: Scalar) -> bool:
    return bool(re.match(r"/\w+/", str(value))) and Path(str(value)).exists()


def _without_secrets(app: Application, text: str) -> str:
    for pattern in app.profile.adopt.secrets.values():
        for secret in filter(None, re.findall(pattern, text, re.MULTILINE)):
            # A line with nothing but the secret is carried over completely.
            text = re.sub(rf"(?m)^{re.escape(secret)}$", "", text).replace(secret, "...")
    return text


def _parse(app: Application, text: str) -> tuple[dict[str, Scalar], str]:
    """Return the options in a configuration file's text, and the text that was not understood."""
    declared = app.profile.options
    with suppress(configparser.Error, ValueError):
        if declared.format == INI:
            return _parse_ini(text, declared.section), ""
        if declared.format == PHP:
            return _parse_php(text)
        if declared.format == ENVIRONMENT:
            return _parse_environment(text)
    return {}, text


def _parse_ini(text: str, main_section: str) -> dict[str, Scalar]:
    parser = configparser.RawConfigParser(strict=False)
    parser.optionxform = str  # type: ignore[method-assign, assignment]
    parser.read_string(text)
    return {
        key if section == main_section and "." not in key else f"{section}.{key}": value
        for section in parser.sections()
        for key, value in parser[section].items()
    }


def _parse_environment(text: str) -> tuple[dict[str, Scalar], str]:
    values: dict[str, Scalar] = {}
    rest = []
    for line in text.splitlines():
        if match := re.fullmatch(r"(?:export )?(\w+)=([^$`#]*|'[^']*')", line.strip()):
            values[match[1]] = " ".join(shlex.split(match[2]))
        else:
            rest.append(line)
    return values, "\n".join(rest)


def _parse_php(text: str) -> tuple[dict[str, Scalar], str]:
    """Return the constants that a PHP file defines, and the rest of its code.

    Only an unconditional `define` with a literal value is recognized, because anything else could
    be evaluated only by running the code.
    """
    tokens = [each[0] for each in _PHP_TOKEN.finditer(text) if not each["ignored"]]
    if _PHP_UNCERTAIN.intersection(map(str.lower, tokens)):
        return {}, text
    values: dict[str, Scalar] = {}
    rest = statement = ""
    depth = 0
    for token in tokens:
        statement += token
        depth += (token == "{") - (token == "}")
        if depth == 0 and token in (";", "}"):
            if match := _PHP_CONSTANT.fullmatch(statement.strip()):
                # If a constant is defined twice, keep the first value, as PHP does.
                values.setdefault(match["name"], _php_value(match))
            else:
                rest += statement
            statement = ""
    return values, rest + statement


def _php_value(match: re.Match[str]) -> Scalar:
    if match["number"]:
        return int(match["number"])
    if match["switch"]:
        return match["switch"].lower() == "true"
    return match["plain"] or re.sub(r"\\(['\\])", r"\1", match["escaped"] or "")
