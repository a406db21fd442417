"""The `backup` table and its validation."""

import math
import re
import zlib
from typing import Annotated
from urllib.parse import SplitResult, urlsplit

from msgspec import Meta, Struct

from hamgr.model.types import SECOND
from hamgr.options.constraints import ABSOLUTE_PATH, Range
from hamgr.options.issues import Issues, KeyPath
from hamgr.options.schedule import Schedule, TimeZone
from hamgr.options.values import LongTimeSpan, Scalar, TimeSpan

DAY = 86400 * SECOND
SECRET_KEYS = ("encryption_key_file", "s3_key_file", "s3_secret_file")
_HOST = r"[\w.-]+(:[1-9]\d{0,4})?"
_PATH = r"(/[\w@+=,-][\w.@+=,-]*)"


class BackupSettings(Struct, frozen=True, kw_only=True):
    """A service's `backup` table."""

    repository: Annotated[str, Meta(examples=['"s3://backups/crm"'])]
    """A directory that all nodes have mounted, `"s3://BUCKET/PATH"`, or for PostgreSQL a repository
    host as `"tls://HOST[:PORT]/PATH"`."""
    schedule: Schedule = Schedule("0 2 * * *")
    """When backups run, written like the schedule of a job."""
    drill_schedule: Schedule = Schedule("0 4 * * 0")
    """When the restore drill runs."""
    drill_directory: Annotated[str, ABSOLUTE_PATH] = ""
    """Directory in which the drill restores. The default is on the disk of the data directory. For
    an application, it also gets the copies, and must belong to root."""
    time_zone: TimeZone = TimeZone("UTC")
    """Time zone of both schedules."""
    timeout: Annotated[LongTimeSpan, Range(LongTimeSpan(60 * SECOND))] = LongTimeSpan(DAY // 2)
    """Time after which a backup or a drill is ended and counts as failed."""
    retention: Annotated[LongTimeSpan, Range(LongTimeSpan(DAY))] = LongTimeSpan(14 * DAY)
    """How far back a restore must be possible, in whole days that have backups."""
    point_retention: LongTimeSpan = LongTimeSpan(0)
    """How far back [weekly and monthly points](../how-to/backups.md#weekly-and-monthly-points)
    reach, or 0 for none. An application's default is `"90d"`."""
    full_interval: LongTimeSpan = LongTimeSpan(7 * DAY)
    """Time between PostgreSQL's full backups. The others have the changes since the last one."""
    archive_interval: Annotated[TimeSpan, Range(TimeSpan(SECOND), TimeSpan(3600 * SECOND))] = (
        TimeSpan(60 * SECOND)
    )
    """How often the latest commits are archived. The loss of all nodes loses about this much."""
    encryption_key_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File with the passphrase that encrypts the repository. It cannot be changed later."""
    stanza: str = ""
    """Name of the database in the repository. The default is `CLUSTER-GROUP-SERVICE`."""
    site: int = 0
    """Set by `hamgr recover`. PostgreSQL does not archive to a repository that a cluster with a
    higher value has used."""
    s3_endpoint: str = ""
    """`"HOST[:PORT]"` of the S3 service, which must use HTTPS. The default is Amazon's."""
    s3_region: str = "us-east-1"
    """Region of the bucket."""
    s3_key_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File with the access key. Without it, the role of the EC2 instance is used."""
    s3_secret_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File with the secret key."""
    ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Certificate of the authority of the repository host, or of a private S3 service."""
    cert_file: Annotated[str, ABSOLUTE_PATH] = ""
    """This node's certificate for a repository host. It must name the node."""
    key_file: Annotated[str, ABSOLUTE_PATH] = ""
    """The private key of `cert_file`. The server's user must own it."""
    options: dict[str, Scalar] = {}
    """Tuning options of pgBackRest, such as `process-max` or `compress-level`."""

    @property
    def url(self) -> SplitResult:
        """The parts of `repository`. The scheme of a directory is ""."""
        return urlsplit(self.repository)

    @property
    def checksum(self) -> int:
        """A number that changes with the location of the backups."""
        return zlib.crc32(f"{self.repository} {self.s3_endpoint} {self.stanza}".encode())

    @property
    def secret_files(self) -> dict[str, str]:
        """The configured files with secrets, by key."""
        return {key: path for key in SECRET_KEYS if (path := getattr(self, key))}

    @property
    def retention_days(self) -> int:
        """The retention in whole days."""
        return math.ceil(self.retention / DAY)

    @property
    def point_days(self) -> int:
        """The retention of the weekly and monthly points in whole days."""
        return math.ceil(self.point_retention / DAY)

    def stanza_name(self, cluster: str, service: str) -> str:
        """Return the stanza of the service that is named "GROUP.SERVICE"."""
        return self.stanza or re.sub(r"[^\w-]", "-", f"{cluster}-{service}")


def validate(backup: BackupSettings, path: KeyPath, issues: Issues) -> None:
    """Report the errors in a `backup` table."""
    pattern = rf"({_PATH}+|s3://[\w.-]+{_PATH}*|tls://{_HOST}{_PATH}+)/?"
    if not re.fullmatch(pattern, backup.repository, re.ASCII):
        remedy = 'write "/PATH", "s3://BUCKET/PATH" or "tls://HOST/PATH"'
        issues.error((*path, "repository"), f"is not valid; {remedy}")
        return
    checks = {
        "stanza": (re.fullmatch(r"(?a)(\w[\w-]*)?", backup.stanza), 'write a name like "crm"'),
        "s3_endpoint": (re.fullmatch(f"({_HOST})?", backup.s3_endpoint), 'write "HOST[:PORT]"'),
        "s3_region": (re.fullmatch(r"[\w-]+", backup.s3_region), 'write a name like "eu-west-1"'),
    }
    for key, (is_valid, remedy) in checks.items():
        if not is_valid:
            issues.error((*path, key), f"is not valid; {remedy}")
    if backup.point_retention and backup.url.scheme == "tls":
        issues.error((*path, "point_retention"), "does not work with a repository host; remove it")
    _validate_access(backup, path, issues)


def _validate_access(backup: BackupSettings, path: KeyPath, issues: Issues) -> None:
    tls = ("ca_file", "cert_file", "key_file")
    keys = ("s3_key_file", "s3_secret_file")
    required: tuple[str, ...] = tls if backup.url.scheme == "tls" else ()
    allowed = required
    if backup.url.scheme == "s3":
        allowed = (*keys, "s3_endpoint", "ca_file")
        required = keys if backup.s3_key_file or backup.s3_secret_file else ()
    for key in (*tls, *keys, "s3_endpoint"):
        if getattr(backup, key) and key not in allowed:
            issues.error((*path, key), "does not apply to this kind of repository; remove it")
        elif key in required and not getattr(backup, key):
            issues.error((*path, key), "is needed for this repository; set it")
