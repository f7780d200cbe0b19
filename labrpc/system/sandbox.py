"""Confines a process to computation, with libseccomp on Linux and the system's sandbox on macOS."""

import ctypes
import errno
import os
import signal
import sys
import threading
from typing import Final

from labrpc.system.descriptors import close_inherited

_ALLOWED_CALLS: Final = """
    read write close pipe pipe2 fork wait4 exit exit_group getpid gettid set_robust_list futex
    brk mmap mmap2 mremap munmap mprotect madvise getrandom
    rt_sigaction rt_sigprocmask rt_sigreturn sigreturn restart_syscall
    clock_gettime clock_gettime64 gettimeofday getrusage setitimer
"""
"""None takes a path, an address or a process to act on. Some exist only on certain processors."""
_ALLOW: Final = ctypes.c_uint32(0x7FFF0000)  # SCMP_ACT_ALLOW
_DENY: Final = ctypes.c_uint32(0x00050000 | errno.EPERM)  # SCMP_ACT_ERRNO
_MASKED_EQUAL: Final = 7  # SCMP_CMP_MASKED_EQ
_FORK_FLAGS: Final = 0x01200000  # CLONE_CHILD_SETTID | CLONE_CHILD_CLEARTID
_MACOS_PROFILE: Final = b"(version 1) (deny default) (allow process-fork)"


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


def confine() -> None:
    """Irrevocably give up files, sockets, programs, and signalling or tracing other processes.

    The process keeps its standard streams, and may fork children, which are confined too. It can no
    longer import modules.

    Raises:
        OSError: The process is not confined, and must not run untrusted code.
    """
    if threading.active_count() > 1:  # They would share its memory but not its filter.
        raise OSError("the process has started other threads")
    close_inherited(above=2)
    if sys.platform == "darwin":
        reason = ctypes.c_char_p()
        if ctypes.CDLL("libSystem.B.dylib").sandbox_init(
            _MACOS_PROFILE, ctypes.c_uint64(0), ctypes.byref(reason)
        ):
            raise OSError(f"sandbox_init failed: {os.fsdecode(reason.value or b'')}")
    else:
        _load_seccomp_filter()


def _load_seccomp_filter() -> None:
    try:
        library = ctypes.CDLL("libseccomp.so.2")
    except OSError as error:
        raise OSError(f"{error}; install the system's libseccomp package") from None
    # Level 1 loads the filter with `prctl`. Under `SystemCallFilter=@system-service`, systemd would
    # kill the process for calling `seccomp`.
    _check(library.seccomp_api_set(1))
    library.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.seccomp_init(_DENY))  # The other calls reject a null pointer.
    number_of, add_rule = library.seccomp_syscall_resolve_name, library.seccomp_rule_add_array
    for name in _ALLOWED_CALLS.split():
        _check(add_rule(rules, _ALLOW, number_of(name.encode()), 0, None))
    # Other flags would create namespaces, or make the new process a child of this one's parent.
    is_fork = _Comparison(0, _MASKED_EQUAL, ~_FORK_FLAGS, signal.SIGCHLD)
    _check(add_rule(rules, _ALLOW, number_of(b"clone"), 1, ctypes.byref(is_fork)))
    _check(library.seccomp_load(rules))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(f"the system does not accept a seccomp filter: {os.strerror(-result)}")
