"""AES-256-GCM under a key that is derived from a cluster key for one purpose.

The library is too large for the agent's locked memory, so the agent uses `process.cipher`.
"""

import hmac
import os
from collections.abc import Sequence
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hamgr.adapters.process.cipher import Decrypt, Encrypt
from hamgr.adapters.process.worker_server import Handler

_NONCE_BYTES = 12


def encrypt(data: bytes, key: bytes, purpose: bytes) -> bytes:
    """Return a random nonce, the ciphertext and the tag."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + _cipher(key, purpose).encrypt(nonce, data, None)


def decrypt(data: bytes, keys: Sequence[bytes], purpose: bytes) -> bytes:
    """Return the data that one of the keys has encrypted. Raises ValueError."""
    for key in keys:
        with suppress(InvalidTag):
            return _cipher(key, purpose).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)
    raise ValueError("the data cannot be decrypted with this node's key file")


def _cipher(key: bytes, purpose: bytes) -> AESGCM:
    return AESGCM(hmac.digest(key, purpose, "sha256"))


class CipherHandler(Handler):
    """The worker of `process.cipher.Cipher`."""

    request_type = Encrypt | Decrypt

    async def handle(self, request: Encrypt | Decrypt) -> bytes:
        """Return the result of `encrypt` or `decrypt`."""
        if isinstance(request, Encrypt):
            return encrypt(request.data, request.key, request.purpose)
        return decrypt(request.data, request.keys, request.purpose)
