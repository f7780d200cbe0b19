"""Frees the dead space of batch files, by writing their live values again.

A *step* reads the catalogs of a few files, and looks up every key. A value is live if its row still
refers to the file. One ordinary batch then writes the live values and deletes the files' index
rows. The files themselves are deleted later, like any other (see the package's invariant).

**Invariant: a step changes no row.** It runs on the writer thread, so no other write comes between
the lookup and the batch. Writes that are still buffered reach LevelDB later, and take precedence.

**Invariant: no row refers to a file that a step has retired.** All references to a file are created
with the file, for the keys in its catalog, and the catalog's checksum is verified. A file whose
catalog or live values cannot be read is kept.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, NamedTuple

from raft.disk.large_values.batch_format import read_catalog
from raft.disk.large_values.batch_index import BatchFile
from raft.disk.large_values.references import ValueDamaged, decode_reference
from raft.disk.large_values.store import DEAD_BYTES_MAX, LargeValues, RetiredFile
from raft.disk.leveldb_options import MIB
from raft.disk.process import open_files_hint
from raft.disk.worker import Done, Job
from raft.ports import Write

log = logging.getLogger("raft.disk.leveldb")

STEP_BYTES: Final = 4 * MIB
STEP_KEYS: Final = 4096
STEP_FILES: Final = 64
"""A step takes no further file once it has this many live bytes, keys or files."""
LOW_SPACE_DEAD_SHARE: Final = 0.02
"""On a nearly full disk, a file is rewritten if this much of it is dead."""
AMPLE_BYTES: Final = 4 * DEAD_BYTES_MAX
"""With less spare space, each step's files are deleted at once, so that copies do not pile up."""
RETRY_SECONDS: Final = 1.0
"""The pause after an automatic step that could retire nothing, as on a full disk."""


class RewriterParts(NamedTuple):
    """The internals of a `LevelDB` that `FileRewriter` works with."""

    large: LargeValues
    write: Callable[[Sequence[Write], Sequence[RetiredFile]], None]
    """Writes rows and retires files in one batch."""
    spare_bytes: Callable[[], int]
    """Returns how much may be written without filling the disk."""
    submit: Callable[[Job, Done], None]
    """Runs a job on the writer thread, and fails the database if the job fails."""
    can_run: Callable[[], bool]
    """Returns whether the database is open and its directory is usable."""
    has_snapshots: Callable[[], bool]
    release_files: Callable[[], None]
    """Starts deleting the files that a step has retired."""


class FileRewriter:
    """Rewrites the batch files of one database."""

    def __init__(self, parts: RewriterParts) -> None:
        self._parts = parts
        self._index = parts.large.batch_files
        self._retry_from = 0.0
        self.pending_steps = 0
        """The number of automatic steps that are queued or running."""
        self.is_space_short = False
        """Whether the last step that had values to copy found less than `AMPLE_BYTES`."""

    def after_write(self, *, merge: bool) -> None:
        """Queue a step if one is urgent. One step per batch keeps up with the writers."""
        if self._index.has_urgent_work(merge=merge):
            self._queue_step(lambda: self._urgent_files(merge), merge)

    def before_flush(self) -> None:
        """Run an urgent step on the writer thread, so that the flush makes it durable.

        The step of `after_write` runs after a flush that was queued with its batch. If the database
        is then closed, that step is lost, so a program that runs briefly would never free a file.
        """
        if self._index.has_urgent_work(merge=True) and self._parts.can_run():
            self.step(deque(self._urgent_files(merge=True)), keep_full_files=False)

    def _urgent_files(self, merge: bool) -> list[BatchFile]:
        if self._parts.has_snapshots():  # They would keep the old files beside the copies.
            return self._index.empty()
        return self._index.urgent(merge=merge)

    def on_low_space(self) -> None:
        """Queue a step that also takes files with little dead space."""
        if self._index.dead_bytes and not self.pending_steps and not self._parts.has_snapshots():
            self._queue_step(lambda: self._index.deadest(LOW_SPACE_DEAD_SHARE), merge=False)

    def _queue_step(self, choose: Callable[[], list[BatchFile]], merge: bool) -> None:
        if monotonic() < self._retry_from:
            return
        has_progressed = False

        def run() -> None:
            nonlocal has_progressed
            files = deque(choose() if self._parts.can_run() else ())
            count, dead_bytes = len(files), self._index.dead_bytes
            self.step(files, keep_full_files=False)
            has_progressed = len(files) < count or self._index.dead_bytes < dead_bytes
            if files and not has_progressed:
                self._retry_from = monotonic() + RETRY_SECONDS

        def done(_: BaseException | None) -> None:
            self.pending_steps -= 1
            if has_progressed and self._parts.can_run():
                self._parts.release_files()
                if not self.pending_steps:
                    self.after_write(merge=merge)

        self.pending_steps += 1
        self._parts.submit(run, done)

    def step(self, files: deque[BatchFile], *, keep_full_files: bool) -> int:
        """Take some files from the front of `files` and rewrite them, on the writer thread.

        It takes none if the live values of the first do not fit on the disk, or if the process
        has no free descriptor.

        Args:
            keep_full_files: Whether to skip a file that turns out to have no dead value.

        Returns:
            The number of dead bytes in the retired files.
        """
        large = self._parts.large
        rows: list[Write] = []
        retired: list[RetiredFile] = []
        live_bytes = keys = 0
        while files and live_bytes < STEP_BYTES and keys < STEP_KEYS and len(retired) < STEP_FILES:
            file = files.popleft()
            if file.number not in self._index.files:  # Another step has retired it.
                continue
            try:
                catalog = read_catalog(large.file_path(file.number), file.catalog)
                keys += len(catalog.keys)
                live = large.find_references(file.number, catalog.keys)
                if keep_full_files and len(live) == len(catalog.keys):
                    continue
                size = sum(decode_reference(reference).length for reference in live.values())
                if live and not self._fits(live_bytes + size):
                    self._index.revive(file, min(live), size)  # Dead files must not wait for it.
                    files.appendleft(file)
                    break
                rows += [(key, large.read(reference)) for key, reference in live.items()]
            except ValueDamaged as error:
                if open_files_hint(error):
                    files.appendleft(file)
                    break
                log.error("cannot free the dead space of a file: %s", error)
                file.is_damaged = True
                continue
            live_bytes += size
            retired.append(RetiredFile(file, catalog))
        if retired:
            self._parts.write(rows, retired)
        return sum(file.size for file, _ in retired) - live_bytes

    def _fits(self, size: int) -> bool:
        """Return whether the disk has space for a copy of this many bytes."""
        try:
            spare = self._parts.spare_bytes()
        except OSError as error:  # This alone must not fail the database.
            log.debug("cannot measure the free space for a rewrite: %s", error)
            return False
        self.is_space_short = spare < AMPLE_BYTES
        copies = 2 if self._parts.large.is_compressed else 1  # in the WAL and in a table
        return copies * size <= spare
