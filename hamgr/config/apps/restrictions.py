"""HAProxy's rules that restrict paths of an application to some networks. No I/O.

Servers accept many spellings of one path. The rules therefore compare the decoded path, ignore
case, repeated separators and parameters, and refuse the requests whose path they cannot determine.
They never rewrite a path.
"""

import re
from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from hamgr.config.apps.application import Application
from hamgr.options.issues import Issues

_PATH = re.compile(r"(?=/)(/(?!\.+(/|$))[\w.~@:-]+)*/?", re.ASCII)
_SEPARATOR = r"(;[^/\x5c]*)?[/\x5c]"
"""A slash or backslash, after any parameters, which Java's servers remove (RFC 3986, 3.3)."""
_DOT_SEGMENT = r"[/\x5c][.][.]?([/\x5c;]|$)"
_DECODED = ("path,url_dec", "path,url_dec,url_dec")
"""The second is for an application that decodes what its server has already decoded."""
_DROP_PATH_HEADERS = (
    "http-request del-header ^(script.name|path.info|x.original.url|x.rewrite.url)$ -m reg"
)
"""With these headers, Gunicorn and some PHP frameworks serve another path than the requested."""
_REFUSED_HEADER = "X-Refused-Paths"
"""Lists the paths that this client may not request, for an application that also takes a path from
the query or the body. A client that forges it only adds to its own restrictions."""


def check_restrictions(app: Application, issues: Issues) -> None:
    """Report the mistakes in `restrict`."""
    for path, networks in app.table.restrict.items():
        key = ("app", app.name, "restrict", path)
        if not is_valid_path(path):
            issues.error(key, 'is not a plain path; write one such as "/xmlrpc"')
        for network in networks:
            if not _is_network(network):
                issues.error(key, f'"{network}" is not a network; write one such as "10.0.0.0/24"')


def is_valid_path(path: str) -> bool:
    """Return whether a path can be restricted."""
    return bool(_PATH.fullmatch(path))


def restriction_rules(app: Application) -> Iterator[str]:
    """Yield the directives that answer 403 to the clients which may not use a path."""
    closed = [(path, ()) for path in app.profile.proxy.closed_paths]
    restricted: list[tuple[str, Sequence[str]]] = [*closed, *app.table.restrict.items()]
    if not restricted:
        return
    yield _DROP_PATH_HEADERS
    yield "http-request deny unless { url -m reg -i '^(https?://[][a-z0-9._:-]+)?/' }"
    yield "http-request deny unless { path,url_dec -m found }"
    # A decoded null byte would hide the rest of the path from the regular expressions.
    yield "http-request deny if { path -m sub %00 }"
    for sample in _DECODED:
        yield f"http-request deny if {{ {sample} -m reg '{_DOT_SEGMENT}' }}"
        # HAProxy takes it for a mismatch if a long repetition exhausts the stack of a pattern.
        yield f"http-request deny if {{ {sample} -m reg '[/\\x5c]({_SEPARATOR}){{8}}' }}"
    for index, (path, networks) in enumerate(restricted):
        pattern = _pattern(path, app.profile.proxy.ignored_prefix)
        allowed = [str(ip_network(each)) for each in networks]
        # The nodes send the health check through the proxy, and would otherwise report an outage.
        if re.match(pattern, app.render(app.profile.health.path).partition("?")[0], re.IGNORECASE):
            allowed += _own_addresses(app)
        yield from (f"acl hamgr_allowed_{index} src {each}" for each in allowed)
        exception = f" !hamgr_allowed_{index}" if allowed else ""
        for sample in _DECODED:
            yield f"http-request deny if {{ {sample} -m reg -i '{pattern}' }}{exception}"
        if path in app.table.restrict:
            yield f"http-request add-header {_REFUSED_HEADER} {path} if TRUE{exception}"


def _pattern(path: str, ignored_prefix: str) -> str:
    if path == "/":
        return "^"
    separators = f"({_SEPARATOR})+"
    # Some servers take the first segment after two slashes for a host name.
    start = "^(//[^/]+)?"
    if ignored_prefix:
        start += f"({separators}({ignored_prefix}))?"
    segments = (each.replace(".", "[.]") for each in path.strip("/").split("/"))
    end = r"([^\w.~@:-]|$)" if path.endswith("/") else ""
    return start + "".join(separators + each for each in segments) + end


def _own_addresses(app: Application) -> Iterator[str]:
    yield from filter(None, ("127.0.0.1", app.vip))
    for addresses in app.nodes.values():
        yield from map(str, addresses)


def _is_network(text: str) -> bool:
    try:
        ip_network(text)
    except ValueError:
        return False
    return "%" not in text
