"""The job that tests whether root on a node could permanently delete earlier backups.

Usage: python -m hamgr.app.node.history_protection NAME [accept]

A repository is *protected* if the node's S3 keys cannot do so. The test deletes only a test object,
and changes no setting of the bucket. The job fails, and so raises an alert, if a repository has
lost its protection.
"""

import sys
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple
from xml.etree import ElementTree

from hamgr.adapters import s3
from hamgr.adapters.rclone import ObjectStore
from hamgr.app.node.applied import STATE_DIR, read_application
from hamgr.app.node.progress import show
from hamgr.config.apps.application import PROTECTION_JOB
from hamgr.files import write_file
from hamgr.model.database.backups import (
    HISTORY_DAYS,
    PROTECTION,
    SECOND_PROTECTION,
    HistoryProtection,
)
from hamgr.model.errors import HamgrError

TEST_OBJECT = "hamgr-protection-test"
ACCEPT = "accept"
"""The job's argument with which an operator accepts the loss of protection, and ends the alert."""
_MARKER = "hamgr-was-protected"
_SETTINGS = ("policy", "lifecycle", "versioning")
"""The bucket settings that a node's S3 keys must not be able to change. With any of them, an
attacker could permit the deletion of old backups, or have the storage service delete them."""
_BYPASS = {"x-amz-bypass-governance-retention": "true"}


class ProtectionVerdict(NamedTuple):
    """Whether a repository's old backups are protected from deletion, and the evidence for that."""

    state: HistoryProtection
    reason: str


def examine(store: ObjectStore) -> ProtectionVerdict:
    """Test whether the store's S3 keys could permanently delete backups, using a test object.

    The store counts as protected only if the service explicitly refuses each attempt. Other errors
    give the result UNVERIFIED.
    """
    if not store.is_bucket:
        return ProtectionVerdict(HistoryProtection.DELETABLE, "root can delete a directory")
    if not store.access_key:
        return ProtectionVerdict(HistoryProtection.UNVERIFIED, "the test needs S3 keys")
    try:
        weakness = _version_weakness(store) or _setting_weakness(store) or _expiry_weakness(store)
    except (OSError, ValueError, ElementTree.ParseError) as error:
        return ProtectionVerdict(HistoryProtection.UNVERIFIED, str(error))
    if weakness:
        return ProtectionVerdict(HistoryProtection.DELETABLE, weakness)
    return ProtectionVerdict(HistoryProtection.PROTECTED, "the keys cannot remove versions")


def has_lost_protection(store: ObjectStore, state: HistoryProtection, *, accepts: bool) -> bool:
    """Return whether the store was protected once but fails the test now. Raises OSError.

    `state` is the result of the current test. If it is PROTECTED, two marker files record that. One
    is in the bucket, where other nodes find it after a failover. The other is on this node, in case
    an attacker deletes the first.

    `accepts` means that the operator accepts a loss of protection. Both markers are then removed.
    """
    if not (store.is_bucket and store.access_key):
        return False
    file = STATE_DIR / f"{_MARKER}-{store.settings.checksum}"
    key = _key(store, _MARKER)
    is_marked = s3.request(store, "HEAD", key).ok
    if state is HistoryProtection.PROTECTED:
        if not is_marked:
            _successful(s3.request(store, "PUT", key, body=b"yes"))
        with suppress(OSError):
            write_file(file, b"")
        return False
    if accepts:
        _successful(s3.request(store, "DELETE", key))
        file.unlink(missing_ok=True)
        return False
    return is_marked or file.exists()


def _key(store: ObjectStore, name: str) -> str:
    return f"{store.settings.url.path.rstrip('/')}/{name}".lstrip("/")


def _version_weakness(store: ObjectStore) -> str:
    key = _key(store, TEST_OBJECT)
    written = _successful(s3.request(store, "PUT", key, body=b"test"))
    marker = _successful(s3.request(store, "DELETE", key))
    if not (written.version and marker.version):
        return "the bucket has no versioning"
    # Try to remove both the delete marker and the object's version. S3 Object Lock never covers a
    # delete marker, so a refusal there proves that the keys may not delete versions. Object Lock
    # alone is not enough: each lock expires, while new backups keep using the repository's oldest
    # objects.
    for version, headers in ((marker.version, {}), (written.version, _BYPASS)):
        removal = s3.request(store, "DELETE", key, query={"versionId": version}, headers=headers)
        if not removal.is_denied:
            _successful(removal)
            return "the keys can delete versions"
    _successful(s3.request(store, "GET", key, query={"versionId": written.version}))
    return ""


def _setting_weakness(store: ObjectStore) -> str:
    for name in _SETTINGS:
        # Test the permission with an invalid body, so that the setting stays unchanged even if the
        # keys are allowed to change it.
        answer = s3.request(store, "PUT", query={name: ""}, body=b"<")
        if answer.is_denied or answer.status == HTTPStatus.NOT_IMPLEMENTED:
            continue
        if answer.status != HTTPStatus.BAD_REQUEST:
            _successful(answer)
        return f"the keys are not denied a change of the bucket's {name}"
    return ""


def _expiry_weakness(store: ObjectStore) -> str:
    """Return how a lifecycle rule would finish a deletion before anybody notices it, or ""."""
    answer = s3.request(store, "GET", query={"lifecycle": ""})
    if answer.status in (HTTPStatus.NOT_FOUND, HTTPStatus.NOT_IMPLEMENTED):
        return ""
    if answer.is_denied:
        raise OSError("the keys lack the permission s3:GetLifecycleConfiguration")
    own = _key(store, "")
    for rule in ElementTree.fromstring(_successful(answer).body).iterfind("{*}Rule"):
        # Ignore the filters by tag and size, because any object of the repository may match them.
        prefix = rule.findtext(".//{*}Prefix", "")
        overlaps = own.startswith(prefix) or prefix.startswith(own)
        if rule.findtext("{*}Status") != "Enabled" or not overlaps:
            continue
        if any(rule.findtext(f"{{*}}Expiration/{{*}}{limit}") for limit in ("Days", "Date")):
            return "a lifecycle rule deletes objects that the backups still need"
        for expiry in rule.iterfind("{*}NoncurrentVersionExpiration"):
            if int(expiry.findtext("{*}NoncurrentDays", "0")) < HISTORY_DAYS:
                return f"a lifecycle rule keeps deleted objects for less than {HISTORY_DAYS} days"
    return ""


def _successful(response: s3.S3Response) -> s3.S3Response:
    if not response.ok:
        raise OSError(f"the service has answered with HTTP status {response.status}")
    return response


def main(name: str, *arguments: str) -> None:
    """Test the protection of each repository. Exit with status 1 if one has lost it.

    A protection that can no longer be verified counts as lost, and an unreachable bucket fails the
    job too. The backups could otherwise become deletable without an alert.
    """
    try:
        _, app, secrets = read_application(name)
    except (HamgrError, OSError) as error:
        sys.exit(str(error))
    second = app.backup.second if app.backup else None
    results = []
    for detail, settings in ((PROTECTION, app.backup), (SECOND_PROTECTION, second)):
        if settings:
            store = ObjectStore(settings, secrets.copies)
            verdict = examine(store)
            try:
                is_lost = has_lost_protection(store, verdict.state, accepts=ACCEPT in arguments)
            except OSError as error:
                sys.exit(f"cannot record the protection of {store}: {error}; check the service")
            if is_lost:
                sys.exit(
                    f"{store} is now {verdict.state}: {verdict.reason}; correct the bucket, or run "
                    f"`hamgr job run {app.group('backup')}/{PROTECTION_JOB} {ACCEPT}`"
                )
            show(f"hamgr-value {detail}={verdict.state}")
            results.append(f"{settings.repository} is {verdict.state}: {verdict.reason}")
    show("; ".join(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
