"""Sends single requests to an S3 bucket, for the operations that restic and rclone lack.

The requests are signed here, because a node need have neither botocore nor curl. Debian 12's curl
would also leave the order of the parameters and the hash of the body to its caller.

Source: "Authenticating Requests (AWS Signature Version 4)" in the Amazon S3 API Reference.
"""

import base64
import hashlib
import hmac
import ssl
import time
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from typing import NamedTuple
from urllib.parse import quote, urlencode

from hamgr.adapters.rclone import ObjectStore

TIMEOUT_S = 30.0
_ALGORITHM = "AWS4-HMAC-SHA256"
_BODY_BYTES_MAX = 1 << 20


class S3Response(NamedTuple):
    """The service's answer. The names of the headers are in lowercase."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def ok(self) -> bool:
        """Whether the request has succeeded."""
        return self.status // 100 == 2

    @property
    def is_denied(self) -> bool:
        """Whether the keys lack the permission. A wrong signature or clock has another code."""
        return b"<Code>AccessDenied</Code>" in self.body

    @property
    def version(self) -> str:
        """The ID of the version that the request has created, or "" without versioning."""
        version = self.headers.get("x-amz-version-id", "")
        return "" if version == "null" else version


def request(
    store: ObjectStore,
    method: str,
    key: str = "",
    *,
    query: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
) -> S3Response:
    """Send a request for an object of the store's bucket, or without `key` for the bucket.

    The names of `headers` must be in lowercase. Raises OSError if there is no answer.
    """
    path = quote(f"/{store.settings.url.netloc}/{key}".rstrip("/"))
    parameters = urlencode(sorted((query or {}).items()), quote_via=quote)
    sent = {
        **(headers or {}),
        # A bucket with object lock refuses an upload without this checksum.
        "content-md5": base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode(),
        "host": store.endpoint,
        "x-amz-content-sha256": hashlib.sha256(body).hexdigest(),
        "x-amz-date": time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()),
    }
    sent["authorization"] = _authorization(store, f"{method}\n{path}\n{parameters}", sent)
    context = ssl.create_default_context(cafile=store.settings.ca_file or None)
    # Python 3.13 would otherwise refuse private certificates that restic and pgBackRest accept.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    try:
        with closing(HTTPSConnection(store.endpoint, timeout=TIMEOUT_S, context=context)) as link:
            link.request(method, f"{path}?{parameters}".rstrip("?"), body, sent)
            with link.getresponse() as response:
                received = {name.lower(): value for name, value in response.getheaders()}
                return S3Response(response.status, received, response.read(_BODY_BYTES_MAX))
    except HTTPException as error:
        raise OSError(f"{store.endpoint} has given an invalid answer: {error}") from None


def _authorization(store: ObjectStore, target: str, headers: Mapping[str, str]) -> str:
    names = ";".join(sorted(headers))
    lines = "".join(f"{name}:{headers[name]}\n" for name in sorted(headers))
    canonical = "\n".join((target, lines, names, headers["x-amz-content-sha256"]))
    date = headers["x-amz-date"]
    scope = (date[:8], store.settings.s3_region, "s3", "aws4_request")
    key = f"AWS4{store.secret_key}".encode()
    for part in scope:
        key = hmac.digest(key, part.encode(), "sha256")
    digest = hashlib.sha256(canonical.encode()).hexdigest()
    text = "\n".join((_ALGORITHM, date, "/".join(scope), digest))
    signature = hmac.digest(key, text.encode(), "sha256").hex()
    credential = "/".join((store.access_key, *scope))
    return f"{_ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}"
