"""Helpers that the integrations with other systems share."""

import logging

from hamgr.model.errors import HamgrError
from hamgr.options.secrets import WEB_DIRECTORY, SecretFileError, resolve_path

log = logging.getLogger(__name__)


class IntegrationError(HamgrError):
    """An integration cannot start. The message gives the cause and the remedy."""


def read_credential(path: str) -> str:
    """Return the text of a file that systemd may pass as a credential. Raises IntegrationError."""
    try:
        return resolve_path(path).read_text()
    except (OSError, UnicodeError, SecretFileError) as error:
        raise IntegrationError(
            f"cannot read {path}: {getattr(error, 'strerror', error)}",
            f"put the file in {WEB_DIRECTORY}, and run `systemctl restart hamgr-web`",
        ) from None


class RetryLog:
    """Logs the error of a periodic task when it changes, instead of on every attempt."""

    def __init__(self, receiver: str) -> None:
        self._receiver = receiver
        self._error = ""

    def update(self, error: str) -> None:
        """Note the result of an attempt. An empty error means success."""
        if error and error != self._error:
            log.warning("cannot send data to %s: %s; retrying", self._receiver, error)
        elif self._error and not error:
            log.info("sending data to %s works again", self._receiver)
        self._error = error
