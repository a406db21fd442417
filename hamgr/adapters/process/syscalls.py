"""Linux system calls that some builds of Python lack. This module uses only the standard library.

Interpreters that were compiled against old kernel headers, such as conda-forge's, omit these
functions although the kernel has them. They are then called through the C library.
"""

import ctypes
import os
import signal

# These numbers are the same on all architectures except Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1
_PR_SET_TIMERSLACK = 29
_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, flags: int = 0) -> int:
    """Return a close-on-exec descriptor of a file in memory (memfd_create(2)). Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC | flags)
    return call("memfd_create", name.encode(), _MFD_CLOEXEC | flags)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process (pidfd_open(2)). Raises OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call("syscall", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Signal the process of a descriptor (pidfd_send_signal(2)). Raises OSError."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        call("syscall", _SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def setns(descriptor: int) -> None:
    """Move the calling thread to the namespace of an open file in /proc/PID/ns."""
    call("setns", descriptor, 0)


def set_file_system_user(uid: int) -> int:
    """Have only the calling thread access files as a user. Return the former ID (setfsuid(2))."""
    return call("setfsuid", uid)


def set_timer_slack(nanoseconds: int) -> None:
    """Set the timer slack of this thread and of its future children. 0 is the default."""
    call("prctl", _PR_SET_TIMERSLACK, nanoseconds, 0, 0, 0)


def call(function: str, *arguments: int | bytes) -> int:
    """Call a function of the C library. Raises OSError if its result is negative."""
    converted = (ctypes.c_long(value) if isinstance(value, int) else value for value in arguments)
    result: int = getattr(_libc, function)(*converted)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
