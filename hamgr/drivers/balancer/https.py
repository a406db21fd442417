"""The defaults of a listener that faces browsers.

Sources: Mozilla's Server Side TLS 5.7 ("intermediate"), RFC 6797 (HSTS), RFC 8555 (ACME).
"""

import re
import ssl
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from hamgr.drivers.balancer.settings import HaproxySettings

CIPHERS = ":".join(
    f"ECDHE-{signature}-{cipher}"
    for cipher in ("AES128-GCM-SHA256", "AES256-GCM-SHA384", "CHACHA20-POLY1305")
    for signature in ("ECDSA", "RSA")
)
"""For TLS 1.2. Mozilla's DHE suites are omitted: no browser needs them, and they let a client
cause much work at no cost to itself."""
PUBLIC_AUTHORITIES = Path("/usr/share/ca-certificates/mozilla")
"""Unlike /etc/ssl/certs, this lacks the CAs that an administrator has added."""
HSTS_S = 180 * 24 * 3600
HTTP2_TUNING = (
    # Browsers then open a separate HTTP/1.1 connection for a WebSocket. Inside the shared
    # connection, it would keep that from ending during a drain.
    "h2-workaround-bogus-websocket-clients",
    # The default of 64 kB would limit an upload to 1.3 MB/s at a round trip of 50 ms.
    "tune.h2.initial-window-size 1048576",
)
_STATIC_TEXT = "text/css text/javascript application/javascript image/svg+xml"
"""HTML and JSON are absent, because their compressed size can reveal a secret in them (BREACH)."""
_BASE64URL = "[A-Za-z0-9_-]+"


def bind_options(certificate: Path, settings: HaproxySettings) -> str:
    """Return the options of HAProxy's `bind` for TLS."""
    options = f"ssl crt {certificate} ssl-min-ver TLSv1.2 ciphers {CIPHERS} no-tls-tickets"
    protocols = "h2,http/1.1" if settings.http2 else "http/1.1"
    return f"{options} alpn {protocols}" if settings.is_http else options


def response_lines(certificate: Path, port: int) -> Iterator[str]:
    """Yield HAProxy's rules for the responses of an HTTPS listener."""
    yield from ("compression algo gzip", f"compression type {_STATIC_TEXT}")
    lacks_secure = r"(?i)^(?!.*;\s*secure\s*(?:;|$))(.*)$"
    yield rf"http-after-response replace-header Set-Cookie '{lacks_secure}' '\1; Secure'"
    # HSTS applies to all ports of a host name, so a listener on another port could lock users out
    # of the name's main site. It also keeps users from accepting a private certificate.
    if port == 443 and is_publicly_trusted(certificate):
        header = "Strict-Transport-Security"
        is_set = f"{{ res.hdr({header}) -m found }}"
        yield f"http-after-response set-header {header} max-age={HSTS_S} unless {is_set}"


def challenge_lines(thumbprint: str) -> Iterator[str]:
    """Yield HAProxy's rule that answers the HTTP challenges of one ACME account, if there is one.

    The answer depends only on the request, so any node can give it (RFC 8555, section 8.3).
    """
    if re.fullmatch(_BASE64URL, thumbprint):
        answer = f"content-type text/plain lf-string %[path,field(-1,/)].{thumbprint}"
        is_challenge = f"{{ path_reg '^/[.]well-known/acme-challenge/{_BASE64URL}$' }}"
        yield f"http-request return status 200 {answer} if {is_challenge}"


@lru_cache(maxsize=4)
def is_publicly_trusted(certificate: Path) -> bool:
    """Return whether browsers accept the chain in a file that has its key, and never changes."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    requests = ssl.MemoryBIO()
    answers = ssl.MemoryBIO()
    # The ssl module verifies a chain only in a handshake, which takes at most three rounds.
    with suppress(OSError):
        for authority in PUBLIC_AUTHORITIES.glob("*.crt"):
            client.load_verify_locations(authority)
        server.load_cert_chain(certificate, password="")
        browser = client.wrap_bio(answers, requests)
        site = server.wrap_bio(requests, answers, server_side=True)
        for _ in range(3):
            with suppress(ssl.SSLWantReadError):
                browser.do_handshake()
                return True
            with suppress(ssl.SSLWantReadError):
                site.do_handshake()
    return False
