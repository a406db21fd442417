"""TLS, SASL and ACL settings for ZooKeeper, and messages for connection failures."""

import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kazoo.exceptions import AuthFailedError, SASLException, SessionClosedRequireSaslError
from kazoo.security import ACL, make_acl

REFUSALS = (AuthFailedError, SASLException, SessionClosedRequireSaslError)
"""The exceptions that kazoo raises when a server rejects the login."""


CLOSED = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)
"""The exceptions for a connection that the server has closed, with or without TLS."""


class HandshakeError(Exception):
    """The TLS handshake failed. It is not an OSError, because kazoo would discard the cause."""


class AccessError(Exception):
    """A local certificate, key or password file is unusable. The message gives the remedy."""


@dataclass(frozen=True, kw_only=True)
class Access:
    """The security settings of a ZooKeeper client.

    The functions read their files at each call, so a renewed file is used for the next connection.
    They run in kazoo's thread and raise AccessError.
    """

    tls: Callable[[], ssl.SSLContext] | None = None
    """Returns the TLS context. None disables TLS."""
    user: str = ""
    """The SASL (DIGEST-MD5) user name. Empty disables SASL."""
    password: Callable[[], str] = str
    set_acls: bool = False
    """If true, only `user` may read and write the znodes that this client creates."""
    chroot: str = ""
    """The znode to which all paths are relative. Empty for the root."""

    def acl(self) -> list[ACL] | None:
        """Return the ACL for the cluster's znodes, or None for ZooKeeper's open default."""
        if not self.set_acls:
            return None
        return [make_acl("sasl", self.user, all=True)]

    def sasl(self) -> dict[str, Any] | None:
        """Return kazoo's SASL options. Raises AccessError if the password cannot be read."""
        if not self.user:
            return None
        return {"mechanism": "DIGEST-MD5", "username": self.user, "password": self.password()}

    def check(self) -> None:
        """Read all files once. Raises AccessError if one of them cannot be used."""
        self.sasl()
        if self.tls is not None:
            self.tls()


OPEN = Access()
"""The settings for a ZooKeeper without TLS, authentication or ACLs."""


def describe_refusal(error: BaseException, access: Access) -> str:
    """Describe why a connection was refused, with a remedy. Return "" for other errors.

    Except for an AccessError, the text continues a sentence that begins with the server's name.
    """
    cause = error.__cause__ or error.__context__
    match error:
        case HandshakeError():
            return describe_tls_error(cause)
        case SessionClosedRequireSaslError() if not access.user:
            return "requires SASL; set user and password_file in [zookeeper]"
        case SASLException():
            return "has no SASL users; start it with a JAAS file (docs/how-to/secure-zookeeper.md)"
        case AuthFailedError() | SessionClosedRequireSaslError():
            return (
                f"rejects the login of user {access.user}; make sure that password_file holds "
                "the password that is set on the server, and that its zoo.cfg has "
                "fips-mode=false, without which ZooKeeper 3.9.6 rejects every password"
            )
        case AccessError():
            return str(error)
        case _ if cause is None or isinstance(cause, CLOSED):
            cause_text = "rejects cert_file" if access.tls else "requires TLS (ca_file)"
            return (
                "closed the connection, which is normal until the ensemble has a quorum; if this "
                f"continues, check whether it {cause_text}"
            )
        case _ if isinstance(cause, ssl.SSLError):
            return describe_tls_error(cause)
    return ""


def describe_tls_error(error: BaseException | None) -> str:
    """Describe a TLS failure, naming the side whose certificate was rejected."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"presents a certificate that cannot be verified ({error.verify_message}); ca_file "
            "must contain its CA, and it must contain the server name used in the configuration"
        )
    if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):
        alert = str(error.reason).partition("ALERT_")[2].replace("_", " ").lower()
        return (
            f"does not accept this node's certificate ({alert}): cert_file must be valid, and "
            "signed by a CA that the server trusts"
        )
    if isinstance(error, TimeoutError):
        return (
            "does not answer the TLS handshake, which is normal while it starts; if this "
            "continues, check its load and its secureClientPort"
        )
    return f"does not use TLS on this port ({error}); configure the server's secureClientPort"
