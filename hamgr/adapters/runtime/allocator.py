"""Settings of glibc's memory allocator that keep a long-running process small."""

import ctypes

_M_ARENA_MAX = -8


def use_one_arena() -> None:
    """Make all threads allocate from one heap (mallopt(3)). Call this before starting a thread.

    By default, threads get heaps of their own, and each heap keeps the largest size that it has
    had. Python threads rarely allocate concurrently, so they gain nothing from that.
    """
    ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Return the heap's free pages to the kernel (malloc_trim(3)), except those that are locked."""
    ctypes.CDLL(None).malloc_trim(0)
