"""The job that renews the application's TLS certificate, if hamgr or an ACME server issued it.

The new certificate is stored in the cluster's configuration. It thus reaches the backups and all
nodes, including one that is down now. If the renewal fails, the old certificate stays in use, and
the status reports a failed job.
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
"""How long to wait after the first failed request for a certificate. The pause doubles with each
further failure, to stay below Let's Encrypt's limit of five failed validations in an hour."""
LONGEST_PAUSE = timedelta(hours=8)
_APPLY_S = 120.0


class LastOrder(Struct, frozen=True, kw_only=True):
    """This node's last attempt to obtain a certificate."""

    settings: str
    """The host name, ACME settings and account of the attempt. If they differ from the present
    ones, this record is ignored."""
    time: datetime
    pause: timedelta = timedelta(0)
    error: str = ""
    chain: str = ""
    """The certificate chain that was obtained, or "". If storing it in the cluster fails, the next
    run reuses it, because ACME servers issue only a few certificates for a name in a week."""


def renewed(
    app: Application, secrets: AppSecrets, order_file: Path, now: datetime, *, at_once: bool = False
) -> AppSecrets:
    """Return the secrets, with a new certificate if the present one needs renewal.

    `order_file` records the last request to the ACME server. After a failure, the next request is
    delayed, unless `at_once` is set. Raises HamgrError and OSError.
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
    # Record the attempt before ordering, so that a full disk fails here. Otherwise, each run would
    # use up the ACME server's quota for a certificate that it then cannot save.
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
    """Renew the certificate of the application `name` if necessary, and store it in the cluster.

    Return a message for the job's output. Raises HamgrError and OSError.
    """
    _, app, before = read_application(name)
    order_file = STATE_DIR / f"acme-{name}.json"
    after = renewed(app, before, order_file, datetime.now(UTC), at_once=at_once)
    cluster = AppChanges(RUN_DIR, _APPLY_S, lambda text: None)
    if after != before and not cluster.store_certificate(app, before, after):
        return "the renewal waits for another change of the cluster"
    if after.former_authority_end and not app.table.certificate:
        # Only the operator can update the browsers, so the job fails until that is confirmed.
        raise AppError(
            f"browsers need the renewed {app.authority_file} before {after.former_authority_end}",
            f"install it there, then run `hamgr app configure {name} --renew-certificate`",
        )
    return f"valid until {certificate.expiry(after):%Y-%m-%d %H:%M} UTC"


if __name__ == "__main__":
    try:
        is_manual = os.environ.get("HAMGR_TRIGGER") == Trigger.REQUEST
        sys.stdout.write(f"{renew(sys.argv[1], at_once=is_manual)}\n")
    except (HamgrError, OSError) as failure:
        sys.exit(str(failure))
