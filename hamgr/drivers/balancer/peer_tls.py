"""What both ends of a TLS connection between the HAProxy processes of two nodes agree on."""

PORT_DISTANCE = 10000
"""How far a server's TLS port is above its own. With one distance for all ports, a route can choose
its port before HAProxy has chosen between the local server and another one."""
PORT_MAX = 65535 - PORT_DISTANCE
CHECK_PROTOCOL = "hamgr-check"
"""The ALPN name (RFC 7301) of a connection that only asks whether the server listens."""


def tls_port(port: int) -> int:
    """Return the port at which other nodes reach a server's `port`."""
    return port + PORT_DISTANCE


def tls_options(cert_file: str, ca_file: str) -> str:
    """Return the options of a `bind` or `server` that accepts only the CA's certificates."""
    # Each request has a connection of its own. With OpenSSL 3.0, resuming a session of TLS 1.3
    # takes more than five times the CPU time of TLS 1.2 (docs/developer/benchmarks.md).
    protocol = "force-tlsv12 ciphers ECDHE+AES128+AESGCM"
    return f"ssl crt {cert_file} ca-file {ca_file} verify required {protocol}"
