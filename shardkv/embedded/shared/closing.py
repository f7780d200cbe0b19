"""Wait until no process has a store open, so that its directory can be copied, moved or removed."""

import stat
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from os import PathLike
from pathlib import Path
from typing import Final

from raft import file_checks
from raft.errors import DataInUse
from shardkv.client import simulation_hooks
from shardkv.client.engine.arguments import positive_seconds
from shardkv.datadir import LOG_DATABASE, node_directory, shared_files, store_path
from shardkv.datadir.shared_files import DirectoryLock
from shardkv.errors import DataUnusable, InvalidArgument, StoreInUse
from shardkv.settings import SETTINGS_FILE

POLL_SECONDS: Final = 0.01
_STORE_ENTRIES: Final = frozenset(
    {
        *(SETTINGS_FILE, LOG_DATABASE, shared_files.DIRECTORY),
        *(node_directory.DATA_DATABASE, node_directory.LOCK_FILE),
    }
)
"""Any one of these marks a store, because a damaged store may have lost the others."""


def pauses_until_closed(path: str | PathLike[str], timeout: float) -> Generator[float]:
    """Implement `wait_until_closed`. The caller sleeps for each number of seconds that it yields.

    The generator holds locks, so the caller must close it.
    """
    checks_once = isinstance(timeout, int | float) and timeout <= 0
    seconds = 0.0 if checks_once else positive_seconds(timeout)
    store = store_path.directory_of(path)
    if store is None:
        raise InvalidArgument("an in-memory store has no directory to wait for; just close it")
    if simulation_hooks.simulator is not None:  # The simulated cluster stands in for the store.
        return
    deadline = time.monotonic() + seconds
    try:
        _check_directory(store)
        with closing(_obstacles(store)) as obstacles:
            for obstacle in obstacles:
                if time.monotonic() >= deadline:
                    raise StoreInUse(str(store), f"after {seconds:g} s, {obstacle}")
                yield POLL_SECONDS
    except OSError as error:
        raise DataUnusable(
            f"{store}: cannot check whether the store is closed: {error}; run this program as the "
            "store's owner"
        ) from error


def _check_directory(store: Path) -> None:
    """Reject a wrong path, such as a store's parent, which would always appear to be closed."""
    if not file_checks.is_dir(store):
        raise InvalidArgument(f"{store} is not a directory; check the store's path")
    names = {entry.name for entry in file_checks.entries(store)} - store_path.PLACEHOLDERS
    if names and names.isdisjoint(_STORE_ENTRIES):
        raise InvalidArgument(f"{store} contains no store; check the store's path")


def _obstacles(store: Path) -> Generator[str]:
    """Yield the reason why the store is still open, each time it is checked, until it is closed."""
    while True:
        yield from _stop_shared_node(store)
        try:
            pid = node_directory.running_pid(store)
        except DataInUse:
            yield "another process is opening it. Close the store there"
            continue
        if pid is None:
            return
        yield f"process {pid} still has it open. Close the store there, or stop that process"


def _stop_shared_node(store: Path) -> Iterator[str]:
    """Wait for the clients to leave, and then make the node exit without lingering."""
    files = store / shared_files.DIRECTORY
    with ExitStack() as stack:
        try:
            node = stack.enter_context(closing(DirectoryLock.of_node(store)))
            clients = stack.enter_context(closing(DirectoryLock.of_clients(store)))
        except FileNotFoundError:  # The store has never been shared.
            return
        node_remains = f"its node has not exited. See {files / shared_files.LOG}"
        while not clients.try_exclusive():
            if clients.is_exclusive_elsewhere():
                yield node_remains
            else:
                yield (
                    "it still has clients. Close every handle of the store, in this process and "
                    "in others, such as the workers of a pool"
                )
        while not node.try_exclusive():
            yield node_remains
        for entry in file_checks.entries(files):
            is_named_socket = entry.name.partition(".")[0] == shared_files.SOCKET
            if is_named_socket and stat.S_ISSOCK(entry.lstat().st_mode):  # The node was killed.
                entry.unlink(missing_ok=True)
