"""An NGINX that stores the bodies of requests and responses for HAProxy's queue.

HAProxy stores only 16 kB of a body, so a slow client would occupy one of the application's workers
for its whole transfer. NGINX passes a request on when it is complete, and takes the response as
fast as the server sends it. HAProxy bypasses a buffer that does not work.

Source: the NGINX documentation of the modules core and proxy.
"""

import asyncio
import logging
import pwd
import resource
import shutil
import signal
import time
from pathlib import Path

from msgspec.structs import replace

from hamgr.drivers.balancer.provider import ProviderError
from hamgr.drivers.balancer.proxy import find_program, give_to_group, wait_until
from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Profile, Unit
from hamgr.drivers.units.processes import members, send_signal
from hamgr.files import write_file

log = logging.getLogger(__name__)

SOCKET = "buffer/socket"
"""Relative to the proxy's directory."""
REQUESTS_MAX = 4096
"""Further simultaneous requests bypass the buffer."""
STORAGE = Path("/var/tmp")
"""NGINX creates each file exclusively with mode 0600, and removes its name at once."""
GRACE_S = 5.0
"""The time that a buffer gets for a start, before it is reported or started again."""
HUNG_S = 30.0
"""The time after which a buffer that runs but does not answer is killed."""
SHORTAGE_S = 5
"""How long other data must leave too little space, before requests bypass the buffer. A file
system needs a moment to count the blocks of a closed file as free."""
_GIB = 2**30

# HAProxy applies all limits, so no change of the settings needs a restart of NGINX.
_CONFIG = """\
daemon off;
# The unit is unprivileged, so NGINX ignores this line. Without it, `nginx -t` in a shell of root
# would give {storage} to the user nobody.
user root;
pid "{socket}.pid";
# Lower levels quote query strings, which can contain secrets.
error_log stderr alert;
worker_shutdown_timeout 1s;
worker_rlimit_nofile {files};
events {{ worker_connections {connections}; }}
http {{
    access_log off;
    server_tokens off;
    client_body_temp_path "{storage}";
    proxy_temp_path "{storage}";
    fastcgi_temp_path "{storage}";
    scgi_temp_path "{storage}";
    uwsgi_temp_path "{storage}";
    client_max_body_size 0;
    client_body_buffer_size 64k;
    large_client_header_buffers 4 64k;
    ignore_invalid_headers off;
    proxy_buffer_size 32k;
    proxy_buffers 8 32k;
    proxy_max_temp_file_size 1000000m;
    postpone_output 0;
    client_body_timeout 7d;
    send_timeout 7d;
    proxy_send_timeout 7d;
    proxy_read_timeout 7d;
    map $http_upgrade $next_connection {{ "" close; default upgrade; }}
    map $http_host $next_host {{ "" localhost; default $http_host; }}
    server {{
        listen "unix:{socket}" backlog={requests};
        location / {{
            proxy_pass "http://unix:{target}";
            proxy_http_version 1.1;
            proxy_redirect off;
            proxy_set_header Host $next_host;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection $next_connection;
            proxy_pass_header Date;
            proxy_pass_header Server;
            proxy_ignore_headers X-Accel-Redirect X-Accel-Limit-Rate X-Accel-Charset;
        }}
    }}
}}
"""

# NGINX has no limit for the sum of its files, and fails requests if it cannot write them. This main
# process of the unit therefore watches the disk, which works without the agent. If stored bodies
# reach the reserve, a reload ends their transfers, while a new process of NGINX takes new requests.
# Only a shortage that other data causes leads to a bypass, which the file `marker` requests.
# Visitors could otherwise force the bypass, and then occupy all workers with slow transfers.
_GUARD = """\
storage=$1 reserve=$2 needed=$3 shortage_max=$4 marker=$5
shift 5
is_writable() { file=$(mktemp -p "$storage") && rm "$file"; }
stored_bytes() {
    sum=0
    for pid in $(cat /proc/$nginx/task/$nginx/children); do
        for size in $(stat -L -c %s /proc/$pid/fd/* 2>/dev/null); do sum=$((sum + size)); done
    done
    echo $sum
}
check_space() {
    free=$(stat -f -c '%a * %S' "$storage") || exit
    free=$(($free))
    if [ $free -lt $needed ] && [ $((free + $(stored_bytes))) -lt $needed ]; then
        shortage=$((shortage + 1))
    else
        shortage=0
    fi
    if [ $shortage -ge $shortage_max ]; then
        : >"$marker"
        [ $free -gt $reserve ] || exit
    else
        [ ! -e "$marker" ] || rm "$marker"
        [ $free -gt $reserve ] || { kill -HUP $nginx; sleep 1; }
    fi
}

is_writable || exit
"$@" &
nginx=$! shortage=0
trap 'kill $nginx' EXIT
trap exit TERM
while is_writable; do
    for second in 1 2 3 4 5 6 7 8 9 10; do
        sleep 1
        kill -0 $nginx || exit
        check_space
    done
done
"""


def reserve_bytes() -> int:
    """Return the free space at which running transfers are ended. Raises OSError.

    It exceeds the tenth of a disk at which a replicated directory refuses writes. A visitor could
    otherwise stop all uploads and sessions by sending endless bodies.
    """
    return max(_GIB, shutil.disk_usage(STORAGE).total // 10 + _GIB // 2)


def _needed_bytes() -> int:
    """New requests are turned away above the reserve, so that running ones can usually finish."""
    reserve = reserve_bytes()
    return reserve + min(reserve, 2 * _GIB)


def storage_problem() -> str:
    """Return why the disk should get no further bodies, with the remedy, or ""."""
    try:
        needed = _needed_bytes()
        if shutil.disk_usage(STORAGE).free < needed:
            return f"{STORAGE} has less than {needed / _GIB:.1f} GiB free; free some space"
    except OSError as error:
        return f"{STORAGE} cannot be used: {error.strerror}; repair it"
    return ""


class BodyBuffer:
    """The buffer of one proxy. Its unit outlives the worker, as the proxy's does."""

    def __init__(self, directory: Path, target: Path, unit: Unit | None) -> None:
        """Pass requests to the socket `target`. Without a `unit`, the caller runs `prepare`."""
        self._directory = directory
        self._socket = directory / SOCKET
        self._marker = self._socket.with_name("shortage")
        self._target = target
        self._unit = unit
        self._started_at = -HUNG_S
        self._silent_since: float | None = None
        self._start_error = ""

    def prepare(self, group: int) -> list[str]:
        """Write the files, and return the command for a member of `group`.

        Raises ProviderError or OSError.
        """
        # NGINX opens its socket to everybody, who could bypass the proxy's rules there.
        self._socket.parent.mkdir(0o700, exist_ok=True)
        give_to_group(self._socket.parent, group)
        self._socket.parent.chmod(0o770)
        for file in self._socket.parent.iterdir():  # A killed NGINX leaves them behind.
            file.unlink()
        connections = 2 * REQUESTS_MAX + 1024  # Near its limit, NGINX closes new connections.
        text = _CONFIG.format(
            socket=self._socket,
            target=self._target,
            storage=STORAGE,
            requests=REQUESTS_MAX,
            connections=connections,
            files=min(2 * connections, resource.getrlimit(resource.RLIMIT_NOFILE)[1]),
        )
        config = self._directory / "buffer.conf"
        guard = self._directory / "buffer.sh"
        write_file(config, text.encode(), 0o644, durable=False)
        write_file(guard, _GUARD.encode(), 0o644, durable=False)
        nginx = (find_program("nginx"), "-e", "stderr", "-c", str(config))
        arguments = (guard, STORAGE, reserve_bytes(), _needed_bytes(), SHORTAGE_S, self._marker)
        return ["/bin/sh", *map(str, arguments), *nginx]

    def keep_running(self, user: pwd.struct_passwd) -> None:
        """Start the buffer unless it runs, and kill one that hangs. `problem` has any error."""
        age_s = time.monotonic() - self._started_at
        if processes := self._processes():
            if min(age_s, self._silence_s()) > HUNG_S:
                send_signal(processes, signal.SIGKILL)
            return
        if self._unit is None or age_s < GRACE_S or storage_problem():
            return
        unit = replace(self._unit, profile=Profile(user=user.pw_name, port=0))
        log.info("starting %s", unit.name)
        try:
            asyncio.run(jobs.start(unit, self.prepare(user.pw_gid)))
            self._start_error = ""
        except (ProviderError, OSError) as error:
            self._start_error = str(error)
        self._started_at = time.monotonic()

    def stop(self) -> None:
        """End the buffer and its transfers."""
        send_signal(self._processes(), signal.SIGKILL)
        wait_until(lambda: not self._processes(), 1.0)
        self._started_at = -HUNG_S
        self._silent_since = None

    def is_in_use(self) -> bool:
        """Return whether it has a request, even from an HAProxy process from before a reload."""
        sockets = Path("/proc/thread-self/net/unix").read_bytes()
        return sockets.count(f" {self._socket}\n".encode()) > 1  # One is the listener.

    def record_check(self, *, has_failed: bool) -> None:
        """Record the current result of HAProxy's health check."""
        if not has_failed:
            self._silent_since = None
        elif self._silent_since is None:
            self._silent_since = time.monotonic()

    def shortage(self) -> str:
        """Return `storage_problem`, unless only the stored bodies cause it."""
        return storage_problem() if self._marker.exists() else ""

    def problem(self) -> str:
        """Return a message for operators if requests bypass the buffer, or ""."""
        cause = self.shortage()
        if not cause and self._unit and self._silence_s() > GRACE_S:
            silence = f"nginx does not answer; see `journalctl -u {self._unit.name}`"
            cause = storage_problem() or self._start_error or silence
        return cause and f"slow transfers are not buffered and occupy workers, because {cause}"

    def _silence_s(self) -> float:
        return 0.0 if self._silent_since is None else time.monotonic() - self._silent_since

    def _processes(self) -> list[int]:
        return members(self._unit.cgroup) if self._unit else []
