"""Encryption for the agent, in a worker that runs only while it is in use."""

import asyncio
from collections.abc import Callable

from msgspec import Struct

from hamgr.adapters.process.client import CommandRunner
from hamgr.adapters.process.worker import Worker, WorkerError

HANDLER = "hamgr.adapters.encryption:CipherHandler"
TIMEOUT_S = 8.0
"""The limit of one call, including the start of the worker."""
IDLE_S = 60.0


class Encrypt(Struct, frozen=True, tag=True):
    """Request: the arguments of `encryption.encrypt`."""

    data: bytes
    key: bytes
    purpose: bytes


class Decrypt(Struct, frozen=True, tag=True):
    """Request: the arguments of `encryption.decrypt`."""

    data: bytes
    keys: tuple[bytes, ...]
    purpose: bytes


class Cipher:
    """Encrypts with the first of the current cluster keys, and decrypts with any of them."""

    def __init__(self, keys: Callable[[], tuple[bytes, ...]], purpose: bytes) -> None:
        self._keys = keys
        self._purpose = purpose
        self._runner = CommandRunner()
        self._worker = Worker(self._runner, "encryption", HANDLER)
        self._lock = asyncio.Lock()
        self._idle: asyncio.Task[None] | None = None

    async def encrypt(self, data: bytes) -> bytes:
        """Return the ciphertext, which is 28 bytes longer. Raises WorkerError."""
        return await self._call(Encrypt(data, self._keys()[0], self._purpose))

    async def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext. Raises WorkerError."""
        return await self._call(Decrypt(data, self._keys(), self._purpose))

    async def close(self, after_s: float = 0) -> None:
        """End the worker. Another call starts it again."""
        await asyncio.sleep(after_s)
        async with self._lock:
            await self._worker.close()
            await self._runner.close()

    async def _call(self, request: Encrypt | Decrypt) -> bytes:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                async with self._lock:
                    if self._idle is not None:
                        self._idle.cancel()
                    self._idle = asyncio.create_task(self.close(IDLE_S))
                return await self._worker.call(request, bytes, TIMEOUT_S)
        except OSError as error:
            raise WorkerError(str(error) or "the encryption worker does not answer") from None
