"""The files through which the clients and the node of a shared embedded store find each other.

    .shardkv-shared/    accessible only to the store's owner; locked while a node starts or runs
        clients/        empty; every client holds a shared lock on it
        socket          the node's Unix socket; `socket.1` takes its direct connections
        socket.rows     hands out the shared memory from which clients serve gets
        node.json       a `NodeInfo`, written before the socket opens
        node.log        the node's log
        alarm           the damage for which the node rejects writes; usually empty

None of this is data, and the kernel releases the locks however a process exits. A process that
holds the clients' lock exclusively has proved that there is no client, which makes the node exit.

A client and a node can have different versions, so these names and rules must stay.
"""

import json
import os
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

from labrpc.system.descriptors import close_now
from labrpc.system.locks import try_lock, unlock
from raft.disk.process import register_lock, release_lock
from shardkv.util.lazy_import import fork_safe

DIRECTORY: Final = ".shardkv-shared"
CLIENTS: Final = "clients"
SOCKET: Final = "socket"
ROWS_SOCKET: Final = "socket.rows"
INFO: Final = "node.json"
LOG: Final = "node.log"
ALARM: Final = "alarm"

LEASE_SECONDS: Final = 0.1
"""How long clients may read a node's shared memory after it has last found its directory."""
POLL_SECONDS: Final = 0.005
TAKEOVER_SECONDS: Final = 30.0
_CLIENT_SIGHTINGS: Final = 10
"""How often a takeover must find clients before it gives up. Another probe looks like one."""
_OPEN_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class NodeInfo(NamedTuple):
    """What a node tells its clients before they connect."""

    pid: int
    cluster: str  # the cluster ID in hexadecimal
    shards: int
    version: str

    @classmethod
    def read(cls, store: Path) -> Self:
        fields = json.loads((store / DIRECTORY / INFO).read_bytes())
        return cls(*(fields[name] for name in cls._fields))

    def write(self, store: Path) -> None:
        temp = store / DIRECTORY / f"{INFO}.new"
        temp.write_text(json.dumps(self._asdict()))
        temp.replace(store / DIRECTORY / INFO)


class DirectoryLock:
    """A lock on a directory, which a forked child does not inherit. It starts out unlocked."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._process = os.getpid()
        with fork_safe():
            self.descriptor = os.open(path, _OPEN_FLAGS)
            register_lock(self.descriptor)

    @classmethod
    def of_node(cls, store: Path) -> Self:
        return cls(store / DIRECTORY)

    @classmethod
    def of_clients(cls, store: Path) -> Self:
        return cls(store / DIRECTORY / CLIENTS)

    def try_shared(self) -> bool:
        return try_lock(self.descriptor, shared=True)

    def try_exclusive(self) -> bool:
        return try_lock(self.descriptor)

    def unlock(self) -> None:
        unlock(self.descriptor)

    def is_exclusive_elsewhere(self) -> bool:
        """Return whether the lock has an exclusive holder. This object must not hold it."""
        is_exclusive = not self.try_shared()
        self.unlock()
        return is_exclusive

    def is_in_place(self) -> bool:
        """Return whether the directory is still accessible under its path."""
        try:
            return os.path.samestat(os.fstat(self.descriptor), self._path.stat())
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return False

    def close(self, *, unlock: bool = True) -> None:
        """Close the descriptor. Without `unlock`, a child that was given it keeps the lock."""
        if os.getpid() == self._process:  # In a forked child, the number may be another lock's.
            with fork_safe():
                release_lock(self.descriptor, unlock=unlock)


class PublishedFiles:
    """The files that a running node offers to clients. Create this once its socket is open."""

    def __init__(self, store: Path) -> None:
        directory = store / DIRECTORY
        (directory / ALARM).unlink(missing_ok=True)
        # An open file stays writable if the directory's permissions change.
        self._alarm_file = os.open(directory / ALARM, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._alarm = ""
        self._files = {path: _inode_of(path) for path in (directory / SOCKET, directory / INFO)}
        self._files[directory / ALARM] = os.fstat(self._alarm_file).st_ino
        if (rows := _inode_of(directory / ROWS_SOCKET)) is not None:  # Not all systems have it.
            self._files[directory / ROWS_SOCKET] = rows

    def lost_file(self) -> Path | None:
        """Return a file that was deleted or replaced, or None if all are in place."""
        for path, inode in self._files.items():
            if inode is None or _inode_of(path) != inode:
                return path
        return None

    def publish_alarm(self, alarm: str) -> None:
        """Tell clients why writes are rejected. The protocol reports only a full disk."""
        if alarm != self._alarm:
            self._alarm = alarm
            length = os.pwrite(self._alarm_file, alarm.encode(errors="replace"), 0)
            os.ftruncate(self._alarm_file, length)

    def close(self) -> None:
        close_now(self._alarm_file)


def _inode_of(path: Path) -> int | None:
    try:
        return path.lstat().st_ino
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return None


def create(store: Path, uid: int, gid: int) -> None:
    """Create the directories if they are missing, and make them private to the store's owner.

    Raises:
        OSError: That failed, for example because they belong to another user.
    """
    parent = os.open(store, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in (DIRECTORY, CLIENTS):
            with suppress(FileExistsError):
                os.mkdir(name, 0o700, dir_fd=parent)
            # Root must not follow a link that the owner has put there.
            child = os.open(name, _OPEN_FLAGS, dir_fd=parent)
            close_now(parent)
            parent = child
            if os.fstat(child).st_uid != uid:
                os.fchown(child, uid, gid)
            os.fchmod(child, 0o700)  # `chmod -R` or a copy may have widened it.
    finally:
        close_now(parent)


def wait_for_lease(store: Path) -> None:
    """Wait until no client reads the memory of a killed node. Call this with the data locked."""
    try:
        with closing(DirectoryLock.of_clients(store)) as clients:
            has_clients = not clients.try_exclusive()
    except FileNotFoundError, NotADirectoryError, PermissionError:  # Not this user's clients.
        return
    if has_clients:
        time.sleep(LEASE_SECONDS)


def stop_idle_node(store: Path) -> bool:
    """Make the store's shared node exit unless it has clients. Return whether none is left."""
    try:
        with (
            closing(DirectoryLock.of_node(store)) as node,
            closing(DirectoryLock.of_clients(store)) as clients,
        ):
            return _wait_for_exit(node, clients)
    except FileNotFoundError, NotADirectoryError, PermissionError:  # Not this user's node.
        return True


def _wait_for_exit(node: DirectoryLock, clients: DirectoryLock) -> bool:
    deadline, sightings = time.monotonic() + TAKEOVER_SECONDS, 0
    while node.is_exclusive_elsewhere():
        if not clients.try_exclusive() and not clients.is_exclusive_elsewhere():
            sightings += 1
        if sightings == _CLIENT_SIGHTINGS or time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True
