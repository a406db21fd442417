"""The parts of a generated NGINX configuration that route HTTP requests.

Source: the NGINX documentation of the modules core, map, proxy and upstream.
"""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from zlib import crc32

from hamgr.drivers.balancer.pool import Backend, Pool

_HEADERS = {
    "Host": "$http_host",
    "Upgrade": "$http_upgrade",
    "Connection": "$hamgr_connection",
    "X-Forwarded-For": "$proxy_add_x_forwarded_for",
    "X-Forwarded-Proto": "$scheme",
}
_LOCATIONS: dict[str, tuple[str, ...]] = {
    "@hamgr": (),
    "@hamgr_closing": ("keepalive_timeout 0",),
    "@hamgr_tunnel": ("proxy_read_timeout 1h",),
}
"""These directives take no variable, so each case needs a location."""
_BUFFER_LIMITS = {"proxy_buffers", "proxy_busy_buffers_size", "proxy_temp_file_write_size"}
_TOKEN = re.compile(
    r"""#.*|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[;{}]|(?:\$\{\w+\}|\\.|[^\s;{}])+"""
)


def statements(directives: Iterable[str]) -> Iterator[list[str]]:
    """Yield the arguments of each directive that is outside all blocks. Quotes are kept."""
    arguments: list[str] = []
    depth = 0
    for token in _TOKEN.findall("\n".join(directives)):
        if token in (";", "{", "}"):
            if token == ";" and arguments and not depth:
                yield arguments
            arguments = []
            depth = depth + (token == "{") - (token == "}")
        elif not token.startswith("#"):
            arguments.append(token)


def buffer_sizes(directives: Iterable[str]) -> Iterator[str]:
    """Yield the sizes for long response headers, unless the user's sizes could contradict them."""
    if _BUFFER_LIMITS.isdisjoint(_TOKEN.findall("\n".join(directives))):
        yield from ("proxy_buffer_size 16k;", "proxy_buffers 8 16k;")


def locations(upstream: str, directives: Iterable[str], closing_file: Path) -> Iterator[str]:
    """Yield the lines that pass requests on. While `closing_file` exists, none is kept alive."""
    # A location that sets any header inherits none, so it must repeat those of the user.
    own = [each for each in statements(directives) if each[0] == "proxy_set_header" and each[1:]]
    replaced = {arguments[1].strip("\"'").lower() for arguments in own}
    headers = (
        f"proxy_set_header {k} {v}" for k, v in _HEADERS.items() if k.lower() not in replaced
    )
    common = (f"proxy_pass http://{upstream}", "proxy_http_version 1.1", *headers)
    has_timeout = any(each[0] == "proxy_read_timeout" for each in statements(directives))
    for name, lines in (_LOCATIONS | ({"@hamgr_tunnel": ()} if has_timeout else {})).items():
        yield f"location {name} {{"
        yield from (f"    {line};" for line in (*common, *map(" ".join, own), *lines))
        yield "}"
    # Unlike a rewrite, the fallback of try_files leaves the URI and the body as they are.
    yield f"location / {{ root {closing_file.parent}; try_files /none $hamgr_location; }}"
    yield "set $hamgr_location @hamgr;"
    yield f"if (-f {closing_file}) {{ set $hamgr_location @hamgr_closing; }}"
    yield "if ($http_upgrade) { set $hamgr_location @hamgr_tunnel; }"


def sticky_routing(name: str, pool: Pool, cookie: str, is_secure: bool) -> Iterator[str]:
    """Yield the definitions of $hamgr_upstream and of $hamgr_cookie, the header to send.

    Open source NGINX has no sticky sessions. Each active backend therefore gets an upstream in
    which the others are backups, and the cookie selects the upstream.
    """
    active = {_cookie_value(each): each for each in pool if each.is_active}
    for value, backend in active.items():
        yield f"upstream {name}-{value} {{"
        for each in active.values():
            yield f"    server {each.endpoint} max_fails=0{'' if each is backend else ' backup'};"
        yield from ("    keepalive 64;", "}")
    yield f"map $cookie_{cookie} $hamgr_upstream {{"
    yield from (f"    {value} {name}-{value};" for value in active)
    yield from (f"    default {name};", "}")
    attributes = f"Path=/; HttpOnly{'; Secure' if is_secure else ''}"
    yield f'map "$cookie_{cookie} $upstream_addr" $hamgr_cookie {{'
    for value, backend in active.items():
        pattern = f"^(?!{value} ).* {re.escape(backend.endpoint)}$"
        yield f'    "~{pattern}" "{cookie}={value}; {attributes}";'
    yield from ('    default "";', "}")


def _cookie_value(backend: Backend) -> str:
    return f"{crc32(backend.name.encode()):08x}"
