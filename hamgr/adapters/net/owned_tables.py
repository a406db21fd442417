"""Loads nftables tables that no firewall can delete.

A table with the flag `owner` belongs to the netlink socket that has created it. The kernel skips it
in `nft flush ruleset`, refuses changes through other sockets, and deletes it when that socket is
closed. The program nft always opens its own socket, so this module calls libnftables(3).
"""

import ctypes
import os
import socket
import subprocess
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path


def owned_table(table: str, chains: Iterable[str]) -> str:
    """Return the definition of a table, given as "FAMILY NAME", for `replace_tables`."""
    return "\n".join((f"table {table} {{ flags owner;", *chains, "}\n"))


def replace_tables(owner: int, tables: Collection[str], definitions: str) -> None:
    """Delete `tables` and load `definitions` in one transaction, through the socket `owner`.

    `owner` is the descriptor of a netlink socket for netfilter. Raises OSError or
    CalledProcessError. The library prints the details of an error.
    """
    with socket.socket(fileno=os.dup(owner)) as replies, suppress(BlockingIOError):
        replies.setblocking(False)
        while True:  # The library would take the replies to a killed process for its own.
            replies.recv(1)
    listed = subprocess.check_output(["nft", "list", "tables"], text=True).splitlines()
    deletions = "".join(f"delete table {each}\n" for each in tables if f"table {each}" in listed)
    library, before = ctypes.CDLL("libnftables.so.1"), _sockets()
    library.nft_ctx_new.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.nft_ctx_new(0))
    try:
        (private,) = _sockets() - before
        os.dup2(owner, private)
        if library.nft_run_cmd_from_buffer(context, (deletions + definitions).encode()):
            raise OSError("nftables has refused the rules")
    finally:
        library.nft_ctx_free(context)


def _sockets() -> set[int]:
    return {int(each.name) for each in Path("/proc/self/fd").iterdir() if each.is_socket()}
