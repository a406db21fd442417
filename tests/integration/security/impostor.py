"""Poses as a database server: impostor.py PORT PEM_FILE. It runs on a node, without privileges.

It takes the port as soon as it is free, and prints "trusted" or "refused" for each connection from
another node. A member trusts it if it sends a password (PostgreSQL), a login or any request.
"""

import itertools
import socket
import ssl
import struct
import sys
import time
from contextlib import suppress

_POSTGRESQL_PORT = 5432
_SSL_REQUEST, _CLEARTEXT_REQUEST = struct.pack("!ii", 8, 80877103), struct.pack("!cii", b"R", 8, 3)
_TLS_HANDSHAKE = b"\x16"
_MYSQL_PORT, _MYSQL_SSL_REQUEST_BYTES = 3306, 36


def obtains_password(peer: socket.socket, context: ssl.SSLContext | None) -> bool:
    if peer.recv(4096) == _SSL_REQUEST:
        peer.sendall(b"S" if context else b"N")
        peer = context.wrap_socket(peer, server_side=True) if context else peer
        peer.recv(4096)
    peer.sendall(_CLEARTEXT_REQUEST)
    return peer.recv(1) == b"p"


def obtains_login(peer: socket.socket, context: ssl.SSLContext | None) -> bool:
    """See "Protocol::HandshakeV10" in MySQL's source documentation."""
    capabilities = 0xFFFF if context else 0xF7FF
    greeting = b"\n8.4.0\0" + struct.pack(
        "<I8sxHBHHB10x", 1, b"a" * 8, capabilities, 255, 2, 0xFF, 21
    )
    greeting += b"a" * 12 + b"\0caching_sha2_password\0"
    peer.sendall(struct.pack("<I", len(greeting)) + greeting)
    peer.recv(_MYSQL_SSL_REQUEST_BYTES, socket.MSG_WAITALL)
    return obtains_request(peer, context) if context else bool(peer.recv(1))


def obtains_request(peer: socket.socket, context: ssl.SSLContext) -> bool:
    if peer.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:
        peer = context.wrap_socket(peer, server_side=True)
    return bool(peer.recv(1))


def main(port: int, pem_file: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem_file)
    sys.stdout.write("waiting\n")
    listener = None
    while listener is None:
        time.sleep(0.005)
        with suppress(OSError):
            listener = socket.create_server(("", port))
    offers = itertools.cycle((None, context))
    while True:
        peer, (address, _) = listener.accept()
        is_trusted = False
        with peer, suppress(OSError):
            if address not in {"10.0.0.11", "10.0.0.12", "10.0.0.13"} - {peer.getsockname()[0]}:
                continue
            peer.settimeout(5)
            if port == _POSTGRESQL_PORT:
                is_trusted = obtains_password(peer, next(offers))
            elif port == _MYSQL_PORT:
                is_trusted = obtains_login(peer, next(offers))
            else:
                is_trusted = obtains_request(peer, context)
        sys.stdout.write("trusted\n" if is_trusted else "refused\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
