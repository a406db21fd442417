"""Errors of calls to systemd."""


class ConnectionLostError(Exception):
    """The connection broke before the reply arrived, so the outcome of the call is unknown."""


class CallFailedError(Exception):
    """systemd or the bus rejected a call, or there is no system bus."""

    def __init__(self, text: str, name: str = "") -> None:
        """`name` is the D-Bus error name, if there is one."""
        super().__init__(text)
        self.name = name
