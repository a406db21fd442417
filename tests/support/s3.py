"""A real S3 server: SeaweedFS from conda-forge."""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.integration.install.nodes import wait_for
from tests.support import certificates, conda

PROGRAM = Path("/opt/hamgr-test/seaweedfs/bin/weed")
KEY, SECRET, BUCKET, PORT = "test-access-key", "test-secret-key", "backups", 8443
NODES_KEY, NODES_SECRET = "nodes-access-key", "nodes-secret-key"
"""The keys of the user to whom `protect` applies the shipped policy."""
_POLICY = Path(__file__).parents[2] / "etc/examples/s3/bucket-policy.json"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
OBJECT_LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)
_MOUNTS = 'mount --bind . /mnt && cd /mnt && mount -t tmpfs tmpfs /tmp && exec "$@"'
_OWN_TMP = ("unshare", "--mount", "sh", "-c", _MOUNTS, "sh")
"""The server has sockets with fixed names in /tmp, so that two servers would mix their data."""


def request(address: str, prefix: Sequence[str], path: str, body: bytes | None = None) -> bytes:
    """Send GET, or PUT with a body, and return the answer. Raises CalledProcessError."""
    login = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{SECRET}")
    curl = ("curl", "-ksf", "-m20", "--noproxy", "*", *login)
    options = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    options += [] if body is None else ["-XPUT", "--data-binary", "@-"]
    argv = [*prefix, *curl, *options, f"https://{address}:{PORT}/{path}"]
    return subprocess.run(argv, input=body or b"", capture_output=True, check=True).stdout


def shipped_policy(bucket: str) -> bytes:
    text = _POLICY.read_text().replace("BUCKET", bucket)
    # SeaweedFS accepts a principal only as a plain string.
    return text.replace('{"AWS": "NODES_USER_ARN"}', '"arn:aws:iam::*:user/nodes"').encode()


def protect(address: str, prefix: Sequence[str], bucket: str) -> None:
    """Create a bucket as the manual says: with versioning, object lock and the shipped policy."""
    with suppress(subprocess.CalledProcessError):  # A kept site has it already.
        request(address, prefix, bucket, b"")
    request(address, prefix, f"{bucket}?versioning=", VERSIONING)
    request(address, prefix, f"{bucket}?object-lock=", OBJECT_LOCK)
    request(address, prefix, f"{bucket}?policy=", shipped_policy(bucket))


@contextmanager
def s3_server(
    directory: Path, name: str, address: str, prefix: Sequence[str] = ()
) -> Iterator[Path]:
    """Serve the data in `directory`, and yield the CA's certificate. `prefix` enters a network."""
    if not PROGRAM.exists():
        conda.install(PROGRAM.parents[1], "seaweedfs=4.18")
    (directory / "data").mkdir(parents=True, exist_ok=True)
    if not (directory / f"{name}.pem").exists():
        certificates.make_ca(directory)
        certificates.sign(directory, name, [name])  # restic ignores the common name.
    user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}]}
    nodes = {"name": "nodes", "credentials": [{"accessKey": NODES_KEY, "secretKey": NODES_SECRET}]}
    identities = [each | {"actions": ["Admin"]} for each in (user, nodes)]
    (directory / "s3.json").write_text(json.dumps({"identities": identities}))
    options = (
        f"server -dir=data -ip={address} -master.volumeSizeLimitMB=256 -volume.max=99 "
        f"-volume.preStopSeconds=0 -master.telemetry=false -s3 -s3.config=s3.json "
        f"-s3.port.https={PORT} -s3.cert.file={name}.pem -s3.key.file={name}.key"
    )
    ca_file = directory / f"{certificates.CA}.pem"

    def put(path: str) -> bool:
        with suppress(subprocess.CalledProcessError):
            request(address, prefix, path, b"x" * ("/" in path))
            return True
        return False

    with open(directory / "log", "a") as log:
        argv = [*prefix, *_OWN_TMP, str(PROGRAM), *options.split()]
        server = subprocess.Popen(argv, cwd=directory, stdout=log, stderr=log)
    try:
        wait_for(lambda: [put(BUCKET), put(f"{BUCKET}/probe")][1], "the S3 server")
        yield ca_file
    finally:
        server.kill()
        server.wait()
