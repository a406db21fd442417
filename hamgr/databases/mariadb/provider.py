"""A program that starts a member with a copy of the Galera library that cannot damage its files.

Usage: python -I -S provider.py LIBRARY PROGRAM [ARGUMENT...]

At the end of each state transfer, the donor and the joiner close their connection, and call
`SSL_shutdown` only afterwards. That writes a TLS alert to the number of the closed descriptor. If
another thread has opened a file in between, the alert overwrites the beginning of that file, and
the server notices only when it next reads the header. Galera 26.4.23 has no option against this.

The copy is in memory, and calls a function without effect in place of `SSL_shutdown`. A peer then
learns of a closed connection from TCP, as it does after a crash (rule M31).

The module imports nothing of hamgr, so that it adds little to the server's start.

Sources: Percona's report PXC-4343; elf(5).
"""

import ctypes
import os
import struct
import sys
from collections.abc import Iterator

_ELF_64_LITTLE_ENDIAN = b"\x7fELF\x02\x01"
_HEADER = struct.Struct("<40xQ12xH")
"""The fields e_shoff and e_shnum."""
_SECTION = struct.Struct("<4xI16xQQI20x")
"""The fields sh_type, sh_offset, sh_size and sh_link."""
_SYMBOL_NAME = struct.Struct("<I")
"""The field st_name, with which a symbol begins."""
_SYMBOL_BYTES = 24
_SHT_DYNSYM = 11
_HARMFUL = b"SSL_shutdown"
_HARMLESS = b"SSL_get_verify_result"
"""Galera imports this function too. It takes the same argument, and only reads it."""


def command(library: str) -> list[str]:
    """Return the words that precede a server's command, which then needs no `wsrep_provider`."""
    return [sys.executable, "-I", "-S", __file__, library]


def without_shutdown_alert(library: bytes) -> bytes:
    """Return the content of the corrected library. Raises ValueError if that is not possible."""
    try:
        symbols = dict(_dynamic_symbols(library))
    except (struct.error, IndexError):
        raise ValueError("it is damaged") from None
    if not symbols.keys() >= {_HARMFUL, _HARMLESS}:
        raise ValueError("it does not use the system's OpenSSL as Galera 4 does")
    # Point the symbol to the other name. The name's own text must stay, because the linker stores
    # the name of libc's `shutdown` as its last part.
    corrected = bytearray(library)
    [name] = _SYMBOL_NAME.unpack_from(library, symbols[_HARMLESS])
    _SYMBOL_NAME.pack_into(corrected, symbols[_HARMFUL], name)
    return bytes(corrected)


def _dynamic_symbols(library: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the name of each dynamic symbol, and the symbol's offset in the file."""
    if not library.startswith(_ELF_64_LITTLE_ENDIAN):
        raise ValueError("it is not a library for amd64 or arm64")
    first, count = _HEADER.unpack_from(library)
    sections = [*_SECTION.iter_unpack(library[first : first + count * _SECTION.size])]
    for kind, start, size, link in sections:
        if kind == _SHT_DYNSYM:
            _, names_start, _, _ = sections[link]
            for offset in range(start, start + size, _SYMBOL_BYTES):
                name_start = names_start + _SYMBOL_NAME.unpack_from(library, offset)[0]
                yield library[name_start : library.index(0, name_start)], offset


def _inherited_memory_file() -> int:
    """Return a descriptor that outlasts exec. Some builds of Python lack `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"galera", 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def main(library: str, *server: str) -> None:
    """Replace this process with the server. Exit with status 1 if it cannot be started."""
    try:
        with open(library, "rb") as original:
            corrected = without_shutdown_alert(original.read())
        # A file on a disk would need a file system that is mounted without `noexec`.
        with open(_inherited_memory_file(), "wb") as copy:
            copy.write(corrected)
            copy.flush()
            os.execv(server[0], [*server, f"--wsrep_provider=/proc/self/fd/{copy.fileno()}"])
    except (OSError, ValueError) as error:
        sys.exit(f"[ERROR] cannot start the server with {library}: {error}; reinstall galera-4")


if __name__ == "__main__":
    main(*sys.argv[1:])
