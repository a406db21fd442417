"""Has a repository host run a backup. Before version 2.55, pgBackRest starts one only there.

The request is a file in the repository, for which etc/examples/repository-host/hamgr-backup-host
waits. The host reads the database through a TLS server that runs only during the backup.
"""

import asyncio
import secrets
import time
from ipaddress import ip_address

from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.pgbackrest.repository import (
    execute,
    first_error,
    percentage,
)
from hamgr.databases.postgresql.pgbackrest.settings import PROGRAM, TLS_PORT
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError

START_S = 60.0
_POLL_S = 1.0


async def request_backup(
    files: ServerFiles, kind: str, progress: Progress, *, kept_before: int | None, kept_after: int
) -> None:
    """Wait for a backup of the type "full" or "diff". Raises ServerError or OSError.

    The numbers are those of the full backups that expiry keeps. None omits the first expiry.
    """
    repository = files.repository()
    layout = files.layout
    service = files.service
    backup = repository.settings
    path = f"hamgr/{repository.stanza}"
    port = backup.options.get("tls-server-port", TLS_PORT)
    has_ipv6 = any(ip_address(each).version == 6 for each in service.addresses[service.node])
    server = asyncio.create_task(
        execute(
            *(PROGRAM, "server", "--no-config", f"--tls-server-port={port}"),
            f"--tls-server-address={'::' if has_ipv6 else '0.0.0.0'}",
            f"--tls-server-ca-file={backup.ca_file}",
            f"--tls-server-cert-file={backup.cert_file}",
            f"--tls-server-key-file={backup.key_file}",
            f"--tls-server-auth={backup.url.hostname}={repository.stanza}",
            timeout_s=None,
        )
    )
    name = secrets.token_hex(8)
    began = time.monotonic()
    fields = (name, kind, kept_after, service.node, port, files.settings.port)
    lines = (*fields, layout.sockets, layout.data, kept_before or "")
    request = "".join(f"{each}\n" for each in lines).encode()
    try:
        await repository.write_plain(f"{path}.request", request)
        while not (await asyncio.wait([server], timeout=_POLL_S))[0]:
            head, _, output = (await repository.read_plain(f"{path}.reply")).partition("\n")
            answered, _, status = head.partition(" ")
            if answered != name:
                if time.monotonic() - began > START_S:
                    raise ServerError(
                        f"{backup.url.hostname} has not begun the backup",
                        "check hamgr-backup-host.service there",
                    )
            elif status == "0":
                return
            elif status != "running":
                raise ServerError(f"{backup.url.hostname}: {first_error(output)}")
            else:
                percentage(f"taking a {kind} backup", progress)(output)
        raise ServerError(f"cannot serve the repository host: {server.exception()}")
    finally:
        server.cancel()
