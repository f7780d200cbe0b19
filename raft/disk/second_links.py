"""Keeps LevelDB 1.22 from freeing files while it holds the mutex that every read and write needs.

Removing a file's last link frees its blocks, which can take long, above all with the `discard`
mount option. While a database is busy, each table and WAL file therefore has a second hard link in
`DIRECTORY`. LevelDB's deletion then removes only a name, and a thread frees the file afterward.

Invariants:

- **Nothing reads the links.** They need no fsync, and a crash may leave any subset of them. The
  next `open` removes those, but only after LevelDB has found all the files that it needs.
- **Only links are removed.** `DIRECTORY` is reached through the descriptor of the locked database,
  never through a symbolic link, and an entry is removed only if it is named like a link.
- **A link never keeps space for long.** The thread polls for as long as links exist. It adds links
  only after it has freed all obsolete files, so a slow disk cannot build up a backlog. During a
  manual compaction it only adds links, and the compaction frees the files before it returns. A
  nearly full disk gets no links.

A file without a link is freed by LevelDB itself, so a failure here costs only latency.
"""

import contextlib
import errno
import logging
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event, Lock
from time import monotonic, thread_time
from typing import Final

from labrpc.system.threads import StorageThread
from raft.disk.leveldb_options import MIB

log = logging.getLogger("raft.disk.leveldb")

DIRECTORY: Final = "second-links"
POLL_SECONDS: Final = 0.2
POLL_TIME_SHARE: Final = 0.02
"""With thousands of tables, the thread polls less often, to use at most this share of a core."""
COMPACTION_POLL_SECONDS: Final = 0.001
COMPACTION_TIME_SHARE: Final = 0.2
"""The same for a manual compaction, which deletes its own tables as it moves down the levels."""
IDLE_SECONDS: Final = 30.0
"""All links are removed after this long without a write or a change to the database's files."""
FREE_BYTES_MIN: Final = 512 * MIB
FREE_INODES_MIN: Final = 100_000
"""No links are kept on a volume with less than this free. On tmpfs, each link takes an inode."""

_DATABASE_FILE: Final = re.compile(r"\d+\.(ldb|log)")
_LINK: Final = re.compile(r"\d+\.(ldb|log)\.\d+\.link")
"""A link's name includes the inode number, so that a file that was replaced gets a new link."""
_NO_HARD_LINKS: Final = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EXDEV)


class SecondLinks:
    """The second links of one open database. All methods are thread-safe.

    Args:
        path: The database's directory, for messages.
        directory_fd: The descriptor that locks it, which must stay open until `close`.
        is_needed: Whether to create links. Those left by a crash are removed in any case.
    """

    def __init__(
        self,
        path: Path,
        directory_fd: int,
        is_needed: bool,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._path = path
        self._directory_fd = directory_fd
        self._is_enabled = is_needed
        self._clock = clock
        self._busy_until = 0.0
        self._seen_mtime = 0  # of the database's directory, at the last poll
        self._is_settled = False  # whether a poll has listed the directory after that change
        self._has_warned = False
        self._files_lock = Lock()
        self._thread_lock = Lock()
        self._thread: StorageThread | None = None
        self._is_compacting = False
        self._is_closing = False
        self._wakeup = Event()
        with contextlib.suppress(OSError):  # Normally, there is no such directory.
            os.stat(DIRECTORY, dir_fd=directory_fd)
            self._start_polling()

    def keep(self) -> None:
        """Keep links for the next `IDLE_SECONDS`, because LevelDB may delete files."""
        if self._is_enabled:
            self._busy_until = self._clock() + IDLE_SECONDS
            self._start_polling()

    @contextlib.contextmanager
    def compacting(self) -> Iterator[None]:
        """Link all files before a manual compaction, and free its inputs afterward. This blocks."""
        self.keep()
        self.update()
        self._is_compacting = True
        self._wakeup.set()
        try:
            yield
        finally:
            self._is_compacting = False
        self.update()

    def update(self) -> None:
        """Link the files that have no link, and free those that LevelDB has deleted."""
        if self._thread is not None:
            self._update(keeps_links=True)

    def close(self) -> None:
        """Remove all links. No other call may be running."""
        self._is_closing = True
        self._wakeup.set()
        with self._thread_lock:
            thread = self._thread
        if thread is not None:
            thread.join()

    def _is_busy(self) -> bool:
        return self._is_enabled and not self._is_closing and self._clock() < self._busy_until

    def _start_polling(self) -> None:
        with self._thread_lock:
            if self._thread is None and not self._is_closing:
                name = f"leveldb-{self._path.name}-links"
                thread = StorageThread(target=self._run, name=name, daemon=True)
                try:
                    thread.start()
                    self._thread = thread
                except RuntimeError as error:  # The interpreter is exiting, or is out of threads.
                    log.debug("cannot start the thread for second links: %s", error)

    # On the thread

    def _run(self) -> None:
        while True:
            self._poll_while_busy()
            self._update(keeps_links=False)
            with self._thread_lock:  # `keep` may have been called meanwhile.
                if not self._is_busy():
                    self._thread = None
                    return

    def _poll_while_busy(self) -> None:
        cost, self._seen_mtime = 0.0, 0
        while self._is_busy():
            if self._wakeup.wait(self._pause_after(cost)):
                self._wakeup.clear()
                continue
            started = thread_time()
            if self._may_have_changed():
                self._update(keeps_links=True)
            cost = thread_time() - started

    def _pause_after(self, cpu_seconds: float) -> float:
        if self._is_compacting:
            return max(COMPACTION_POLL_SECONDS, cpu_seconds / COMPACTION_TIME_SHARE)
        return max(POLL_SECONDS, cpu_seconds / POLL_TIME_SHARE)

    def _may_have_changed(self) -> bool:
        """Return True twice for a change, because one that follows it may get the same mtime."""
        try:
            mtime = os.fstat(self._directory_fd).st_mtime_ns
        except OSError as error:
            self._report(error)
            return False
        if mtime != self._seen_mtime:  # Compactions continue after the last write.
            self._seen_mtime, self._is_settled = mtime, False
            self._busy_until = self._clock() + IDLE_SECONDS
            return True
        was_settled, self._is_settled = self._is_settled, True
        return not was_settled

    # The files

    def _update(self, keeps_links: bool) -> None:
        with self._files_lock:
            try:
                if keeps_links and self._is_busy() and self._has_free_space():
                    self._link_current_files()
                else:
                    self._remove_all()
            except OSError as error:
                self._report(error)

    def _has_free_space(self) -> bool:
        volume = os.fstatvfs(self._directory_fd)
        has_inodes = not volume.f_files or volume.f_favail >= FREE_INODES_MIN
        return has_inodes and volume.f_bavail * volume.f_frsize >= FREE_BYTES_MIN

    def _link_current_files(self) -> None:
        with contextlib.suppress(FileExistsError):
            os.mkdir(DIRECTORY, 0o700, dir_fd=self._directory_fd)
        with self._open(".") as database, os.scandir(database) as entries:
            files = {
                f"{entry.name}.{entry.inode()}.link": entry.name
                for entry in entries
                if _DATABASE_FILE.fullmatch(entry.name)
            }
        with self._open(DIRECTORY) as links:
            linked = _list_links(links)
            try:
                for link in files.keys() - linked:
                    self._link(files[link], link, links)
            finally:
                if not self._is_compacting:
                    _remove_links(linked - files.keys(), links)

    def _link(self, file: str, link: str, links: int) -> None:
        try:
            os.link(
                file, link, src_dir_fd=self._directory_fd, dst_dir_fd=links, follow_symlinks=False
            )
        except FileNotFoundError:
            log.debug("%s was deleted before it got a second link", self._path / file)
        except OSError as error:
            if error.errno in _NO_HARD_LINKS:
                self._is_enabled = False
            raise

    def _remove_all(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            with self._open(DIRECTORY) as links:
                _remove_links(_list_links(links), links)
            os.rmdir(DIRECTORY, dir_fd=self._directory_fd)  # fails if it has any other entry

    @contextlib.contextmanager
    def _open(self, name: str) -> Iterator[int]:
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(name, flags, dir_fd=self._directory_fd)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _report(self, error: OSError) -> None:
        """Log the first failure. It needs no action if the file system has no hard links."""
        if not self._has_warned:
            self._has_warned = True
            log.log(
                logging.WARNING if self._is_enabled else logging.INFO,
                "cannot update %s (%s), so reads may wait while LevelDB deletes files. The "
                "database does not need that directory, and you can delete it at any time",
                self._path / DIRECTORY,
                error.strerror,
            )


def _list_links(links: int) -> set[str]:
    return set(filter(_LINK.fullmatch, os.listdir(links)))


def _remove_links(names: set[str], links: int) -> None:
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=links)
