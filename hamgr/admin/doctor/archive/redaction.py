"""Removes secrets from the files of a diagnostic archive.

Three measures overlap. The configuration loses all values that can hold free text. The contents of
the node's secret files are masked wherever they occur. Patterns mask what merely looks secret.
"""

import os
import re
import stat
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from hamgr.adapters.process.masking import MASK, encoded_forms
from hamgr.options.secrets import (
    CREDENTIAL_PREFIX,
    CREDENTIAL_SCHEME,
    WEB_DIRECTORY,
    is_secret,
)

_FILE_BYTES_MAX = 1 << 16
_TOKEN = re.compile(r"[^\s\"'/:@?&=,;]{8,}")
"""A part of a URL, an option or a command that is long enough to be masked by itself."""
_PLAIN_TOKEN = re.compile(r"[a-z_.-]+|[\d.]+")
_FREE_TEXT = re.compile(r"environment|.*directives|.*command|body")
_FOREIGN_TABLES = ("parameters", "options", "attributes", "settings")
_URL_PATH = re.compile(r"(\w://[^/\s]*/)(\S+)")
"""Webhooks and the cron URLs of web applications have their keys in the path."""
_PATTERNS = (
    re.compile(r"(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(?=-----END|\Z)", re.DOTALL),
    re.compile(r"(\w://)[^/\s\"]+(?=@)"),
    re.compile(r"(/[^\s?\"/]*\?)[^\s\"\\]+"),
    re.compile(r"(?i)(\b(?:bearer|authorization: *\w+) +)[^\s\"\\]+"),
    re.compile(
        r"(?i)((?:pass(?:w(?:or)?d|phrase)?|pwd|secrets?|token|(?:api|access)_?key)=)"
        r"(?:'[^'\n]*'|\\?\"[^\"\n]*\"|[^\s\"\\]+)"
    ),
    re.compile(r"(?i)((?:password|identified by) +')[^'\n]*"),
    re.compile(r"()\b[0-9a-fA-F]{40,}\b"),  # Keys, and the passwords that hamgr derives from them
)


class Redaction:
    """Learns the secrets of this node, and masks them."""

    def __init__(self) -> None:
        self._secrets: set[str] = set()

    def learn_directory(self, directory: Path) -> None:
        """Learn all private files below a directory, except configurations. Raises OSError."""
        for path in directory.rglob("*"):
            is_private = path.is_file() and not path.stat().st_mode & stat.S_IROTH
            if (is_private or path.parent == WEB_DIRECTORY) and ".toml" not in path.name:
                self._learn_file(path)

    def configuration(self, text: str) -> str:
        """Return a configuration without comments and free text, and learn its secrets.

        Raises OSError if a secret file exists and cannot be read.
        """
        try:
            tree = tomllib.loads(text)
        except (ValueError, RecursionError):
            return "# The file is not valid TOML, so its secrets could not be removed.\n"
        tree.pop("stored", None)  # It has the encrypted secrets, and the texts of the profiles.
        return tomlkit.dumps(self._redacted(tree, "", ""))

    def text(self, text: str) -> str:
        """Return a text without the secrets that have been learned or can be recognized."""
        forms = {form for secret in self._secrets if secret for form in encoded_forms(secret)}
        for form in sorted(forms, key=len, reverse=True):
            text = text.replace(form, MASK)
        for pattern in _PATTERNS:
            text = pattern.sub(rf"\1{MASK}", text)
        return text

    def _redacted(self, value: Any, key: str, table: str) -> Any:
        if isinstance(value, dict):
            return {name: self._redacted(each, name, key) for name, each in value.items()}
        if isinstance(value, list):
            if value and str(value[0]).startswith("/"):
                return self._command([*map(str, value)])
            return [self._redacted(each, key, table) for each in value]
        return value if isinstance(value, bool) else self._scalar(value, key, table)

    def _scalar(self, value: Any, key: str, table: str) -> Any:
        text = str(value)
        if table == "secrets" and text.startswith((CREDENTIAL_PREFIX, CREDENTIAL_SCHEME)):
            return text
        if text.startswith("/") and (table == "secrets" or _names_secret_file(key)):
            self._learn_file(Path(text))
            return text
        if table == "secrets" or is_secret(key, text):
            self._secrets.add(text)
        elif text.startswith("/") and table != "environment":
            return " ".join(self._command(text.split()))
        elif not (
            any(map(_FREE_TEXT.fullmatch, (key, table)))
            or (table in _FOREIGN_TABLES and " " in text)
        ):
            url = _URL_PATH.search(text)
            self._add_possible_secrets(url[2] if url else "")
            return _URL_PATH.sub(rf"\1{MASK}", text) if url else value
        self._add_possible_secrets(text)
        return MASK

    def _command(self, argv: list[str]) -> list[str]:
        self._add_possible_secrets(" ".join(argv[1:]))
        return [argv[0], MASK][: len(argv)]

    def _learn_file(self, path: Path) -> None:
        with suppress(FileNotFoundError, NotADirectoryError):
            if not stat.S_ISREG(os.stat(path).st_mode):
                return
            with path.open(errors="replace") as file:
                lines = [line.strip() for line in file.read(_FILE_BYTES_MAX).strip().splitlines()]
            for line in lines:
                # The short lines of a longer file are syntax, such as "}".
                if (len(lines) == 1 or len(line) >= 8) and not line.startswith("-----"):
                    self._secrets.add(line)
                    self._add_possible_secrets(line)

    def _add_possible_secrets(self, text: str) -> None:
        self._secrets.update(
            each for each in _TOKEN.findall(text) if not _PLAIN_TOKEN.fullmatch(each)
        )


def _names_secret_file(key: str) -> bool:
    return key.endswith("_file") and not key.endswith(("ca_file", "cert_file", "log_file"))
