"""The job that renews the users' certificate, if it is from hamgr's CA or from an ACME server.

The result is stored as a revision. It thus reaches the backups and all nodes, including one that
returns later. A failure changes nothing, and the status reports it like that of any job.
"""

import os
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from hamgr.app.drafts import certificate
from hamgr.app.drafts.changes import AppChanges
from hamgr.app.node import acme
from hamgr.app.node.applied import RUN_DIR, STATE_DIR, read_application
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.application import Application
from hamgr.files import write_file
from hamgr.model.errors import HamgrError
from hamgr.model.jobs import Trigger

FIRST_PAUSE = timedelta(minutes=15)
"""Let's Encrypt permits five failed validations in an hour."""
LONGEST_PAUSE = timedelta(hours=8)
_APPLY_S = 120.0


class LastOrder(Struct, frozen=True, kw_only=True):
    """This node's last attempt to obtain a certificate."""

    settings: str
    """What was ordered from whom. After a change, the attempt no longer counts."""
    time: datetime
    pause: timedelta = timedelta(0)
    error: str = ""
    chain: str = ""
    """Kept in case the cluster cannot store it, because servers issue only a few in a week."""


def renewed(
    app: Application, secrets: AppSecrets, order_file: Path, now: datetime, *, at_once: bool = False
) -> AppSecrets:
    """Return the secrets, with a new certificate if one is due. Raises HamgrError and OSError.

    `at_once` ignores the pause after a failure.
    """
    if not app.uses_acme:
        return certificate.with_own_renewed(app, secrets, now)
    server = app.table.acme.server
    if secrets.acme_server == server and not certificate.is_due(app, secrets.certificate, now):
        order_file.unlink(missing_ok=True)
        return secrets
    order = _order(app, secrets, order_file, now, at_once)
    if order.error:
        raise AppError(f"{order.error} (next attempt after {order.time + order.pause:%H:%M} UTC)")
    return replace(secrets, certificate=order.chain, acme_server=server)


def _order(
    app: Application, secrets: AppSecrets, file: Path, now: datetime, at_once: bool
) -> LastOrder:
    settings = repr((app.hostname, app.table.acme, acme.thumbprint(secrets)))
    last = LastOrder(settings=settings, time=now)
    with suppress(FileNotFoundError, DecodeError):
        saved = json.decode(file.read_bytes(), type=LastOrder)
        last = saved if saved.settings == settings else last
    is_unstored = last.chain not in ("", secrets.certificate)
    if is_unstored and not certificate.is_due(app, last.chain, now):
        return last
    if last.error and last.time <= now < last.time + last.pause and not at_once:
        return last
    pause = min(max(2 * last.pause, FIRST_PAUSE), LONGEST_PAUSE)
    order = LastOrder(settings=settings, time=now, pause=pause, error="lego was interrupted")
    # Write first: with a full disk, each run would otherwise order a certificate and lose it.
    write_file(file, json.encode(order))
    try:
        chain = acme.obtain(app, secrets)
        if certificate.is_due(app, chain, datetime.now(UTC)):
            raise AppError("the new certificate is not usable", "check this node's clock")
        order = LastOrder(settings=settings, time=now, chain=chain)
    except (HamgrError, OSError) as error:
        order = replace(order, error=str(error))
    write_file(file, json.encode(order))
    return order


def renew(name: str, *, at_once: bool) -> str:
    """Renew and store a certificate that is due. Return the result. Raises HamgrError, OSError."""
    _, app, before = read_application(name)
    order_file = STATE_DIR / f"acme-{name}.json"
    after = renewed(app, before, order_file, datetime.now(UTC), at_once=at_once)
    cluster = AppChanges(RUN_DIR, _APPLY_S, lambda text: None)
    if after != before and not cluster.store_certificate(app, before, after):
        return "the renewal waits for another change of the cluster"
    return f"valid until {certificate.expiry(after):%Y-%m-%d %H:%M} UTC"


if __name__ == "__main__":
    try:
        is_manual = os.environ.get("HAMGR_TRIGGER") == Trigger.REQUEST
        sys.stdout.write(f"{renew(sys.argv[1], at_once=is_manual)}\n")
    except (HamgrError, OSError) as failure:
        sys.exit(str(failure))
