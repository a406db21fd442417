"""How members verify each other without a `tls` table.

A server has one certificate, on which clients may depend, so hamgr issues one only if TLS is off
or `issue_certificate` is set.
Members verify either kind by SCRAM channel binding (RFC 5802, section 6): both ends prove that they
know the replication password and see the same certificate, and neither sends the password.
"""

from collections.abc import Mapping
from pathlib import Path

from hamgr.databases.postgresql.layout import Layout, file_parameters
from hamgr.databases.runtime.identity import Identity, authority_secrets
from hamgr.databases.runtime.messages import Configure

CONNECTION_OPTIONS = {
    "sslmode": "require",
    "channel_binding": "require",
    # By default, libpq would also verify the certificate against ~/.postgresql/root.crt.
    "sslrootcert": "/nonexistent",
}


def is_true(value: object) -> bool:
    """Return whether the server reads a value as true. It accepts unambiguous prefixes."""
    return str(value).lower().startswith(("on", "t", "y", "1"))


def is_enabled(layout: Layout, parameters: Mapping[str, object]) -> bool:
    """Return whether the operator's files or `parameters` turn TLS on."""
    values = [
        "off",
        *_ssl_values(layout.config / "postgresql.conf"),
        *([parameters["ssl"]] if "ssl" in parameters else []),
        *filter(is_true, _ssl_values(layout.data / "postgresql.auto.conf")),
    ]
    return is_true(values[-1])


def issue(directory: Path, configure: Configure) -> dict[str, object]:
    """Keep a certificate in `directory`, and return the parameters that use it. Raises OSError."""
    identity = Identity(directory)
    return {
        # The version changes the configuration file, so that a renewal reloads the server.
        "hamgr.certificate": identity.renew(configure, authority_secrets(configure)),
        **issued_parameters(identity.pem_file),
    }


def issued_parameters(pem_file: Path) -> dict[str, object]:
    """Return the parameters with which a server uses the certificate that hamgr has issued."""
    return {
        "ssl": "on",
        "ssl_cert_file": pem_file,
        "ssl_key_file": pem_file,
        # While TLS was off, these could name files that do not exist.
        **{f"ssl_{name}": "" for name in ("ca_file", "crl_file", "crl_dir", "dh_params_file")},
    }


def _ssl_values(file: Path) -> list[str]:
    return [value for name, value in file_parameters(file) if name == "ssl"]
