"""Removes secrets from the output of commands."""

import base64
import json
import re
import shlex
from functools import lru_cache
from urllib.parse import quote, quote_plus

MASK = "***"
_SPECIAL = re.compile(r"[^\w@%+=:,./-]", re.ASCII)
"""Characters that shell quoting escapes with a backslash, as in bash's printf %q."""
_TAIL_FULL = 4000
"""Captured output of at least this many bytes may have been truncated at its start."""


def masked(text: str, secrets: tuple[str, ...]) -> str:
    """Return the text with each secret masked, including its quoted and encoded forms."""
    forms = sorted(
        {form for secret in secrets if secret for form in encoded_forms(secret)},
        key=len,
        reverse=True,
    )
    if forms and len(text.encode()) >= _TAIL_FULL:
        text = text[_safe_start(text, forms) :]
    for form in forms:
        text = text.replace(form, MASK)
    return text


def _safe_start(text: str, forms: list[str]) -> int:
    """Return how much to drop from a truncated text, which may begin with the end of a secret.

    The position is never inside a complete secret, whose remainder would not be recognized.
    """
    start = max(len(form.encode()) for form in forms)
    while ends := [
        found + len(form)
        for form in forms
        if (found := text.find(form, start - len(form) + 1, start + len(form) - 1)) >= 0
    ]:
        start = max(ends)
    return start


@lru_cache(maxsize=1024)
def encoded_forms(secret: str) -> tuple[str, ...]:
    """Return a secret as it is, and as programs commonly quote or encode it."""
    return (
        secret,
        shlex.quote(secret),
        repr(secret)[1:-1],
        json.dumps(secret)[1:-1],
        quote(secret),
        quote(secret, ""),
        quote_plus(secret),
        _SPECIAL.sub(r"\\\g<0>", secret),
        base64.b64encode(secret.encode()).decode(),
    )
