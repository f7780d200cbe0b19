"""What this system supports. Windows runs only the client, and has no `fork`."""

import errno
import os
import sys

TYPE_CHECKING = False  # `import shardkv` loads this module, and `typing` is slow to import.
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Final

IS_CLIENT_ONLY: Final = sys.platform == "win32"
"""Whether this system cannot run nodes, embedded stores, the simulator or the command line."""
SIGNALS_INTERRUPT_LOCKS: Final = sys.platform != "win32"
"""Whether Ctrl-C wakes a thread that is waiting for a lock."""
UNSUPPORTED_ERRORS: Final = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL})
"""The errors with which a kernel or a file system rejects a call that it does not implement."""


def needs_wsl(feature: str) -> str:
    """Return the error message for a feature that does not run on Windows."""
    return f"{feature} needs WSL on Windows, where only shardkv's Python client runs natively"


def refuse_import_on_windows(feature: str, module: str) -> None:
    """Stop the import of a module that would otherwise fail on a missing system call.

    Raises:
        SystemExit: This is Windows, and `python -m` is starting `module` or a part of it.
        ImportError: This is Windows, and other code imports the module.
    """
    if not IS_CLIENT_ONLY:
        return
    is_program = sys.argv[:1] == ["-m"] and sys.orig_argv[-len(sys.argv)].startswith(module)
    if is_program:
        sys.exit(needs_wsl(feature))
    raise ImportError(needs_wsl(feature), name=module)


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, unless this system cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)
