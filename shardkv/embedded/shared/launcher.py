"""Start a shared store's node as a daemon, and find out whether it has started.

The node gets its lock as descriptor 3, and one pipe as standard output and error. It writes a
report to the pipe and closes it. Anything else there, such as a traceback, explains a crash.

Wire format: a program that has outlived an upgrade starts the new version's node in this way.
"""

import asyncio
import fcntl
import json
import os
import posix  # gevent replaces the functions of `os` with ones that work only on the main thread.
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from labrpc.system.descriptors import close_now
from labrpc.system.resources import address_space_limit
from shardkv.common.limits import MIB
from shardkv.datadir.shared_files import DirectoryLock
from shardkv.errors import DataUnusable, InvalidArgument, ShardKVError, StoreInUse, Unavailable
from shardkv.settings.env import environment
from shardkv.util.lazy_import import fork_safe

LOCK_DESCRIPTOR: Final = 3
ADDRESS_BYTES_MIN: Final = 256 * MIB
"""The address space that a node needs for its code, its threads' stacks and the row table."""
_REPORT: Final = "shardkv-report "
_OUTPUT_CHARACTERS_MAX: Final = 2000
_KEPT_VARIABLES: Final = (
    *("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX"),
    *("LANG", "LC_ALL", "LC_CTYPE"),
)
"""The variables that Python may need to start and to spell paths. The node gets no others."""
_BOOTSTRAP: Final = """\
import gc, os, sys  # the node of a shared shardkv store
if os.fork():
    os._exit(0)
os.setsid()
sys.path[:] = sys.argv[3:]
from labrpc.system.descriptors import close_inherited
close_inherited(above=3)
gc.disable()  # Collections would take a sixth of the import's time, and free nothing.
from shardkv.process.shared_node import main
gc.freeze()
gc.enable()
main(sys.argv[1], int(sys.argv[2]) or None)
"""


def report_for(error: Exception | None) -> bytes:
    """Return what a node writes to the pipe when it has started, or has failed with `error`."""
    fields = {}
    if error is not None:
        fields = {"type": type(error).__name__, "message": str(error)}
    return f"\n{_REPORT}{json.dumps(fields)}\n".encode()


def describe_memory_limit() -> str:
    """Describe the limit that a node would inherit from this process, or return ""."""
    limit = address_space_limit()
    if limit is None:
        return ""
    return (
        f"the store's node inherits a limit of {limit // MIB} MiB of virtual memory (`ulimit -v`), "
        f"and needs {ADDRESS_BYTES_MIN // MIB} MiB plus the size of its tables; raise the limit"
    )


async def start_node(store: Path, shards: int | None, lock: DirectoryLock) -> bool:
    """Start a node, and wait for its report. Return False if it was killed without any output.

    Args:
        lock: The node's lock, which the caller holds. The node keeps it until it exits.

    Raises:
        ShardKVError: The node cannot start.
    """
    with ExitStack() as stack:
        try:
            if (address_space_limit() or ADDRESS_BYTES_MIN) < ADDRESS_BYTES_MIN:  # It could hang.
                raise OSError(describe_memory_limit())
            with fork_safe():  # A forked child would keep the pipe open and the lock held.
                reading, writing = os.pipe()
                stack.callback(close_now, reading)
                try:
                    child = _spawn(store, shards, lock.descriptor, writing)
                finally:
                    close_now(writing)
        except OSError as error:
            raise Unavailable(f"{store}: cannot start the store's node: {error}") from error
        finally:
            lock.close(unlock=False)
        stack.callback(_reap, child)
        output = await _read_to_end(reading)
    before, found, report = output.partition(_REPORT)
    hint = f"\nNote that {limit}" if (limit := describe_memory_limit()) else ""
    if found:
        if fields := json.loads(report.partition("\n")[0]):
            raise _error_of(store, fields["type"], fields["message"] + hint)
        return True
    if before.strip():
        reason = before.strip()[-_OUTPUT_CHARACTERS_MAX:]
        raise Unavailable(f"{store}: the store's node failed to start:\n{reason}{hint}")
    return False


def _spawn(store: Path, shards: int | None, lock: int, output: int) -> int:
    python = _interpreter()
    if getattr(sys, "frozen", False) or not os.access(python, os.X_OK):
        raise InvalidArgument(
            f"{store}: cannot start the node of a shared store, because this program is frozen (as "
            "by PyInstaller) or has no Python interpreter to run it. Use shardkv.open without "
            "shared=True in a single process, or connect to a `shardkv node`"
        )
    command = [python, "-P", "-c", _BOOTSTRAP, str(store), str(shards or 0), *_import_path()]
    variables = {name: text for name, text in environment().items() if name in _KEPT_VARIABLES}
    if address_space_limit() is not None:  # glibc would reserve 64 MiB of it for each thread.
        variables["MALLOC_ARENA_MAX"] = "1"
    with ExitStack() as stack:
        nothing = os.open(os.devnull, os.O_RDONLY)
        stack.callback(close_now, nothing)
        actions = []
        for target, descriptor in enumerate((nothing, output, output, lock)):
            # One action could otherwise overwrite the source of the next.
            copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, LOCK_DESCRIPTOR + 1)
            stack.callback(close_now, copy)
            actions.append((os.POSIX_SPAWN_DUP2, copy, target))
        return posix.posix_spawn(
            python,
            command,
            variables,
            file_actions=actions,
            setpgroup=0,  # A Ctrl-C must not reach it even before it has its own session.
            setsigmask=(),
            setsigdef=(signal.SIGTERM, signal.SIGINT),
        )


def _interpreter() -> str:
    """Return the Python program. Under uWSGI and mod_wsgi, `sys.executable` is the web server."""
    if Path(sys.executable or "").name.lower().startswith("python"):
        return sys.executable
    return str(Path(sys.exec_prefix, "bin", "python{}.{}".format(*sys.version_info)))


def _import_path() -> list[str]:
    """Return this process's `sys.path`, such that an application's modules hide none of ours.

    The script's directory and the entries that the application has put first go last. `PYTHONPATH`
    stays ahead of site-packages, so that the node gets the same libraries as this process.
    """
    root = str(Path(__file__).parents[3])
    standard = str(Path(os.__file__).parent)
    entries = _absolute(sys.path)
    start = entries.index(standard) if standard in entries else 0
    variable = environment().get("PYTHONPATH")
    preferred = {root, *_absolute(variable.split(os.pathsep) if variable else [])}
    leading = [entry for entry in entries[:start] if entry in preferred]
    return list(dict.fromkeys([standard, *leading, root, *entries[start:], *entries[:start]]))


def _absolute(entries: list[str]) -> list[str]:
    """Make paths absolute, as Python does at startup."""
    try:
        return [os.path.abspath(entry) for entry in entries]  # noqa: PTH100 - keeps symbolic links
    except FileNotFoundError:  # The working directory was deleted, so relative paths lead nowhere.
        return _absolute([entry for entry in entries if Path(entry).is_absolute()])


async def _read_to_end(pipe: int) -> str:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    output = b""
    os.set_blocking(pipe, False)
    loop.add_reader(pipe, readable.set)
    try:
        while True:
            await readable.wait()
            readable.clear()
            with suppress(BlockingIOError):
                if not (data := posix.read(pipe, 65536)):
                    return output.decode(errors="replace")
                output += data
    finally:
        loop.remove_reader(pipe)


def _reap(child: int) -> None:
    """Wait for the intermediate process, which exits as soon as Python has started."""
    with suppress(ChildProcessError):  # The application has reaped it.
        posix.waitpid(child, 0)


def _error_of(store: Path, kind: str, message: str) -> ShardKVError:
    if kind == StoreInUse.__name__:
        in_use = StoreInUse(str(store))
        in_use.args = (message,)
        return in_use
    for known in (DataUnusable, InvalidArgument):
        if kind == known.__name__:
            return known(message)
    return Unavailable(f"{store}: the store's node failed to start: {kind}: {message}")
