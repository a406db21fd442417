"""pgBackRest's configuration, which follows from the `backup` table."""

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from hamgr.options.backup import BackupSettings
from hamgr.options.backup import validate as validate_table
from hamgr.options.issues import Issues, KeyPath

PROGRAM = "pgbackrest"
ARCHIVE_PARAMETERS = ("archive_mode", "archive_command", "archive_library")

# Files in the directory of the generated configuration.
CONFIG_FILE = "pgbackrest.conf"
PERMIT_FILE = "archive-permit"
LOCK_FILE = "archive-lock"

TLS_PORT = 8432
KEEP_ALL = 9999999
"""The highest value of `repo1-retention-full`. Only the backup job gives a lower one."""
SECRET_OPTIONS = {
    "encryption_key_file": "repo1-cipher-pass",
    "s3_key_file": "repo1-s3-key",
    "s3_secret_file": "repo1-s3-key-secret",
}
_TUNING_OPTIONS = re.compile(
    r"compress-(type|level|level-network)|process-max|buffer-size|(io|db|protocol|archive)-timeout"
    r"|tls-server-port|repo1-(block|bundle.*|retention-diff|storage-(upload-chunk-size|tag))"
    r"|repo1-s3-(uri-style|role|kms-key-id|requester-pays)"
)
"""The options that neither contain a secret nor change what hamgr relies on."""


def validate(backup: BackupSettings, path: KeyPath, issues: Issues) -> None:
    """Report the errors in a `backup` table."""
    validate_table(backup, path, issues)
    for name, value in backup.options.items():
        if not (_TUNING_OPTIONS.fullmatch(name) and f"{name}{value}".isprintable()):
            message = "is not a tuning option that hamgr passes to pgBackRest; remove it"
            issues.error((*path, "options", name), message)


def repository_options(
    backup: BackupSettings, directory: Path, secrets: Mapping[str, str]
) -> dict[str, object]:
    """Return the section [global] of pgBackRest's configuration. All secrets must be present."""
    url = backup.url
    options: dict[str, object] = {
        "repo1-path": url.path.rstrip("/") or "/",
        "repo1-bundle": True,
        "repo1-retention-full": KEEP_ALL,
        "repo1-cipher-type": "aes-256-cbc" if backup.encryption_key_file else "",
        "compress-type": "zst",
        "log-level-file": "off",
        # A restore empties the spool directory, which another installation may be using.
        "spool-path": directory / "spool",
        # A repository host would use the same path.
        "lock-path": "" if url.scheme == "tls" else directory / "locks",
        **{SECRET_OPTIONS[key]: secrets[key] for key in backup.secret_files},
    }
    if url.scheme == "s3":
        options |= {
            "repo1-type": "s3",
            "repo1-s3-bucket": url.netloc,
            "repo1-s3-region": backup.s3_region,
            "repo1-s3-endpoint": backup.s3_endpoint or f"s3.{backup.s3_region}.amazonaws.com",
            "repo1-s3-uri-style": "path" if backup.s3_endpoint else "host",
            "repo1-s3-key-type": "shared" if backup.s3_key_file else "auto",
            "repo1-storage-ca-file": backup.ca_file,
        }
    elif url.scheme == "tls":
        host, _, port = url.netloc.partition(":")
        options |= {"repo1-host": host, "repo1-host-type": "tls"}
        options["repo1-host-port"] = port or TLS_PORT
        for kind in ("ca", "cert", "key"):
            options[f"repo1-host-{kind}-file"] = getattr(backup, f"{kind}_file")
    return {**options, **backup.options}


def render(sections: Mapping[str, Mapping[str, object]]) -> str:
    """Return a configuration file for pgBackRest, without the empty values."""
    lines = []
    for section, options in sections.items():
        lines.append(f"[{section}]\n")
        for name, value in options.items():
            if value != "":
                lines.append(f"{name}={'ny'[value] if isinstance(value, bool) else value}\n")
    return "".join(lines)


def command(directory: Path, stanza: str) -> list[str]:
    """Return the beginning of every pgBackRest command."""
    return [PROGRAM, f"--config={directory / CONFIG_FILE}", f"--stanza={stanza}"]


def push_command(directory: Path, stanza: str) -> list[str]:
    """Return the command that archives a file. Two at once could share a temporary file."""
    return ["flock", str(directory / LOCK_FILE), *command(directory, stanza), "archive-push"]


def archive_parameters(backup: BackupSettings, directory: Path, stanza: str) -> dict[str, str]:
    """Return the server's parameters for archiving.

    The command waits until the worker has found that the repository belongs to this database.
    """
    permit = shlex.join(["grep", "-qsx", str(backup.checksum), str(directory / PERMIT_FILE)])
    push = shlex.join(push_command(directory, stanza))
    script = f"for i in $(seq 120); do {permit} && exec {push} %p; sleep 0.5; done; exit 1"
    return dict(zip(ARCHIVE_PARAMETERS, ("on", script, ""), strict=True))
