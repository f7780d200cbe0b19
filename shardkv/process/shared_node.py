"""The background process of a shared embedded store. `embedded/shared/launcher.py` starts it."""

import asyncio
import codecs
import faulthandler
import logging
import os
import pwd
import signal
import sys
import time
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Final, NoReturn

from labrpc.system.clocks import monotonic_with_suspend
from raft.disk.leveldb_binding import binding
from shardkv.common import version
from shardkv.common.limits import MIB
from shardkv.datadir import shared_files
from shardkv.datadir.shared_files import LEASE_SECONDS, DirectoryLock, PublishedFiles
from shardkv.embedded.shared.launcher import LOCK_DESCRIPTOR, report_for
from shardkv.embedded.shared.row_server import RowServer
from shardkv.embedded.shared.server import serving
from shardkv.embedded.single_node import GROUP, EmbeddedNode, open_node
from shardkv.process import logs
from shardkv.process.event_loop import loop_factory, tune_garbage_collector

log = logging.getLogger("shardkv.shared")

LINGER_SECONDS: Final = 2.0
"""How long the node outlives its last client, so that consecutive commands share it."""
CHECK_SECONDS: Final = 0.05
CLOSE_SECONDS: Final = 10.0
"""The shutdown timeout. Aborting a shutdown is safe."""


def main(directory: str, shards: int | None) -> NoReturn:
    """Serve a store until it has no clients."""
    faulthandler.enable()
    sys.meta_path.insert(0, _UpgradeGuard())
    store = Path(directory)
    try:
        new_loop = loop_factory()
        binding()
        os.fchdir(LOCK_DESCRIPTOR)  # The lock is on the socket's directory.
        _become_owner()
        logs.to_file(Path(shared_files.LOG), level="info", form="text", bytes_max=MIB, files=1)
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(_run(store, shards))
    except Exception as error:
        _report(error)
        _exit(f"{type(error).__name__}: {error}", status=1)
    _exit("the store is closed")


def _become_owner() -> None:
    """Give up root, so that a command run with sudo leaves no files that the owner cannot open."""
    owner = Path().stat()
    if os.geteuid() == owner.st_uid:
        return
    # The owner may be unable to read root's Python.
    from shardkv.settings import yaml_file  # noqa: F401

    for encoding in "utf-8-sig utf-16 utf-16-le utf-16-be utf-32 utf-32-le utf-32-be".split():  # noqa: SIM905
        codecs.lookup(encoding)
    try:
        os.initgroups(pwd.getpwuid(owner.st_uid).pw_name, owner.st_gid)
    except KeyError:  # Containers often run with a UID that has no name.
        os.setgroups([])
    os.setgid(owner.st_gid)
    os.setuid(owner.st_uid)


def _report(error: Exception | None) -> None:
    """Tell the starter how the start has ended, and let go of its pipe."""
    with suppress(BrokenPipeError):  # The starter has exited, but others may be waiting.
        os.write(1, report_for(error))
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, 1)
    os.dup2(nothing, 2)
    os.close(nothing)


def _exit(reason: str, status: int = 0) -> NoReturn:
    """Exit without touching the data again. That is as safe as a crash."""
    log.log(logging.ERROR if status else logging.INFO, "exiting: %s", reason)
    logs.flush()
    os._exit(status)


async def _run(store: Path, shards: int | None) -> None:
    loop = asyncio.get_running_loop()
    clients = DirectoryLock.of_clients(store)
    rows = RowServer()
    _watch_directory(loop, clients, rows)
    # The previous node's lease must end before this one changes anything. That node had exited or
    # lost the directory before this process began, which is at least its CPU time ago.
    await asyncio.sleep(LEASE_SECONDS - time.thread_time())
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_node(store, shards=shards, is_shared=True))
        stack.enter_context(rows.sharing(node.assembly.groups[GROUP].server, node.cluster))
        _renew_lease(clients, rows)
        await stack.enter_async_context(serving(node, store))
        files = stack.enter_context(closing(PublishedFiles(store)))
        _report(None)
        log.info("running", extra={"pid": os.getpid(), "version": version.__version__})
        tune_garbage_collector()
        has_clients = await _wait_until_unwanted(node, clients, files)
        loop.call_later(CLOSE_SECONDS, _exit, "the shutdown took too long", 1)
        if not has_clients:  # The sessions of short programs would otherwise pile up.
            await node.assembly.groups[GROUP].sessions.expire_all()


def _watch_directory(
    loop: asyncio.AbstractEventLoop, clients: DirectoryLock, rows: RowServer
) -> None:
    _renew_lease(clients, rows)
    loop.call_later(CHECK_SECONDS, _watch_directory, loop, clients, rows)


def _renew_lease(clients: DirectoryLock, rows: RowServer) -> None:
    """Exit if the store is deleted or moved, because another store may soon have its path."""
    before_check = monotonic_with_suspend()  # A pause after the check must not extend the lease.
    if not clients.is_in_place():
        rows.revoke()
        _exit("the store's directory was deleted, moved or made inaccessible", status=1)
    rows.renew(before_check)


async def _wait_until_unwanted(
    node: EmbeddedNode, clients: DirectoryLock, files: PublishedFiles
) -> bool:
    """Wait until the node should stop. Return whether it may have clients."""
    loop = asyncio.get_running_loop()
    signaled = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, signaled.set)
    used_at = loop.time()
    while not signaled.is_set():
        if node.has_failed():
            _exit("the storage has failed", status=1)  # The next call starts another node.
        alarm = node.storage_alarm()
        try:
            files.publish_alarm(alarm)
        except OSError as error:  # The disk may be full. The node may have the only copy.
            log.warning("cannot tell clients why writes are rejected: %s", error)
        if lost := files.lost_file():
            log.warning("%s was deleted or replaced, so a new node must take over", lost)
            break
        if clients.try_exclusive():
            if loop.time() - used_at >= LINGER_SECONDS:
                return False
            clients.unlock()
        elif clients.is_exclusive_elsewhere():
            break  # Another process is taking over.
        else:
            used_at = loop.time()
        await asyncio.sleep(CHECK_SECONDS)
    return True


class _UpgradeGuard:
    """An import hook that keeps the modules of two versions from meeting in this process."""

    def __init__(self) -> None:
        self._installation = self._identify()

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        if self._identify() != self._installation:
            _exit(f"shardkv was reinstalled, so {name} must be imported by a new node")

    def _identify(self) -> tuple[int, int] | None:
        try:
            status = Path(version.__file__).stat()
        except PermissionError:  # This is root's installation, so the import fails by itself.
            return self._installation
        except FileNotFoundError:
            return None
        return status.st_ino, status.st_mtime_ns
