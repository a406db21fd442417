"""The cluster key file.

The file holds one or two keys, each a line of 64 to 128 hex digits. Blank lines and lines that
begin with # are ignored. The first key signs, and both keys are accepted. A key can therefore be
rotated without interruption in three steps, each completed on all nodes before the next: `add_key`,
`use_other_key` and `drop_other_key`. Each step replaces the file atomically. Comments above a key
stay with that key.
"""

import secrets
from collections.abc import Callable
from pathlib import Path

from hamgr.files import write_file
from hamgr.options.secrets import SecretFileError, read_private

KEY_BYTES_MIN = 32
KEY_BYTES_MAX = 64
"""BLAKE2b takes keys up to 64 bytes (RFC 7693, section 2.1)."""


def read_keys(path: str | Path) -> tuple[bytes, ...]:
    """Return the one or two keys in a key file, signing key first. Raises SecretFileError."""
    return parse_keys(path, _text(path))


def parse_keys(path: str | Path, text: str) -> tuple[bytes, ...]:
    """Return the keys in the text of the key file `path`. Raises SecretFileError."""
    keys = tuple(_key(path, line.strip()) for line in text.splitlines() if _is_key(line))
    if not 1 <= len(keys) <= 2:
        raise SecretFileError(
            f"{path}: contains {len(keys)} keys, but must contain one or two, each as a line of "
            "hex digits; `hamgr key new` creates a key file"
        )
    if len(set(keys)) != len(keys):
        raise SecretFileError(f"{path}: both keys are the same", "remove one")
    return keys


def new_key(path: str | Path) -> None:
    """Atomically create a key file with mode 0600 and one random key.

    Raises SecretFileError if the file cannot be written or already exists, so that a key in use is
    never lost.
    """
    path = Path(path)
    try:
        write_file(path, f"{secrets.token_hex(KEY_BYTES_MIN)}\n".encode(), replace=False)
    except FileExistsError:
        raise SecretFileError(
            f"{path}: already exists",
            "to rotate the key, create the new key in another file and add it with `hamgr key add`",
        ) from None
    except OSError as error:
        raise SecretFileError(f"{path}: cannot be written: {error.strerror}") from None


def add_key(path: str | Path, key: bytes) -> None:
    """Add a second key, which is accepted but not used for signing.

    Raises SecretFileError if the file already has two keys.
    """
    _edit(path, lambda stanzas: [*stanzas, key.hex() + "\n"])


def use_other_key(path: str | Path) -> None:
    """Make the second key the signing key, and keep the first. Raises SecretFileError."""
    _edit(path, lambda stanzas: [*reversed(stanzas)])


def drop_other_key(path: str | Path) -> None:
    """Remove the key that is not used for signing. Raises SecretFileError."""
    _edit(path, lambda stanzas: stanzas[:1])


def _edit(path: str | Path, change: Callable[[list[str]], list[str]]) -> None:
    """Apply `change` to a valid key file. On SecretFileError, the file is unchanged."""
    path = Path(path).resolve()  # Keep a symbolic link intact.
    text = _text(path)
    parse_keys(path, text)
    changed = "".join(change(_stanzas(text)))
    parse_keys(path, changed)
    try:
        write_file(path, changed.encode())
    except OSError as error:
        raise SecretFileError(f"{path}: cannot be written: {error.strerror}") from None


def _stanzas(text: str) -> list[str]:
    """Split the text into one block per key, each with the comments above that key."""
    stanzas = [""]
    for line in text.splitlines():
        stanzas[-1] += line + "\n"
        if _is_key(line):
            stanzas.append("")
    below = stanzas.pop()
    stanzas[-1] += below
    return stanzas


def _is_key(line: str) -> bool:
    return bool(line.strip()) and not line.strip().startswith("#")


def _text(path: str | Path) -> str:
    raw = read_private(
        path, f"create it with `hamgr key new {path}` on one node and copy it to the others"
    )
    try:
        return raw.decode("ascii")
    except UnicodeDecodeError:
        raise SecretFileError(
            f"{path}: is not text", "write each key as one line of hex digits"
        ) from None


def _key(path: str | Path, line: str) -> bytes:
    try:
        key = bytes.fromhex(line)
    except ValueError:
        raise SecretFileError(
            f"{path}: a line contains other characters than hex digits", "write one key per line"
        ) from None
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise SecretFileError(
            f"{path}: a key has {len(key)} bytes, but must have {KEY_BYTES_MIN} to "
            f"{KEY_BYTES_MAX}; `hamgr key new` creates a valid key"
        )
    return key
