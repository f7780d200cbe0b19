"""A seeded workload on a real LevelDB database, compared with a dict.

The simulator has no LevelDB, so it cannot find the engine's own defects. Some of them need several
things at once: a view that stays open, deletes, tables in more than one level, and later a
compaction of only a part of a level. Each round of this workload therefore has two phases. In the
first, views are open while rows are deleted. In the second, they are closed, and small ranges are
written and compacted.

LevelDB's tables have at least 1 MiB, so the keys are long: few rows then fill many tables. The seed
determines every operation, but not when LevelDB's background thread compacts.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random

from raft.disk.leveldb import LevelDB, LevelDBOptions
from raft.disk.leveldb_space import CompactionDeferred
from raft.ports import DiskSnapshot
from tests.support.batch_files import ALL, open_disk, rewrite, settle
from tests.support.processes import wait_for

KIB = 1024
KEY_BYTES = 2000
OWN_FILE_BYTES = 16 * KIB
BATCH_VALUE_BYTES = 200
BATCH_ROWS = 100
VIEWS_MAX = 3
SCANS_MAX = 3
COMPACTION_SECONDS = 200

DATA = b"data/"
DEADLINES = b"deadline/"
"""The prefix of an index of the keys with a TTL, ordered by deadline, like the state machine's."""
LAST_BATCH = b"last-batch"
"""Every batch stores its number here, which shows how many batches have survived a crash."""
POSITIONS = 1 << 32
"""Each data key starts with a position below this, so a range of positions is a range of keys."""

Rows = dict[bytes, bytes]
Changes = dict[bytes, bytes | None]
Row = tuple[bytes, bytes]
Operation = Callable[[], Awaitable[None]]


@dataclass(frozen=True)
class Scale:
    """The size of a run."""

    rows: int
    """Each round first fills the database up to this many rows."""
    rounds: int
    steps: int
    """The number of random operations in each phase of a round."""
    write_buffer_bytes: int = 512 * KIB
    deepest_level: int = 2
    """The level that `rows` reach once LevelDB has caught up with its compactions."""


@dataclass
class Coverage:
    """What a run has reached, so that a test can tell if the workload has become too weak."""

    levels: set[int] = field(default_factory=set)
    """The largest set of levels that had tables at the same time."""
    file_suffixes: set[str] = field(default_factory=set)
    """The kinds of value files that existed."""
    deletes_under_views: int = 0
    rows_read_from_views: int = 0


@dataclass
class View:
    """An open view, the rows that it must show, and its unfinished scans."""

    snapshot: DiskSnapshot
    rows: Rows
    keys: list[bytes]
    scans: list[tuple[Iterator[Row], Iterator[Row]]] = field(default_factory=list)
    """The actual and the expected remainder of each scan."""


def levels_with_tables(disk: LevelDB) -> set[int]:
    count = disk._db.get_property
    return {level for level in range(7) if int(count(b"leveldb.num-files-at-level%d" % level))}


def key_at(position: int) -> bytes:
    return DATA + b"%09x" % position


def keys_between(keys: list[bytes], lo: bytes, hi: bytes) -> list[bytes]:
    return keys[bisect_left(keys, lo) : bisect_left(keys, hi)]


def assert_same_rows(found: list[Row], expected: list[Row], source: str) -> None:
    """Compare two scans, and describe a difference without printing megabytes of rows."""
    if found == expected:
        return
    actual, model = dict(found), dict(expected)
    differences = {
        "deleted or unknown keys": actual.keys() - model.keys(),
        "missing keys": model.keys() - actual.keys(),
        "wrong values": {key for key in actual.keys() & model.keys() if actual[key] != model[key]},
    }
    details = [
        f"{len(keys)} {kind}, such as {min(keys)[:24]!r}"
        for kind, keys in differences.items()
        if keys
    ]
    raise AssertionError(f"{source} has {'; '.join(details) or 'repeated or misordered rows'}")


class EngineWorkload:
    """Applies the same random operations to a database and to a dict."""

    def __init__(self, path: Path, seed: int, scale: Scale, compression: str | None = None) -> None:
        self.coverage = Coverage()
        self._rng = Random(seed)
        self._scale = scale
        self._options = LevelDBOptions(
            write_buffer_bytes=scale.write_buffer_bytes,
            file_bytes=1024 * KIB,
            block_bytes=2 * KIB,
            compression=compression,
            large_bytes=OWN_FILE_BYTES,
            batch_value_bytes=BATCH_VALUE_BYTES,
            batch_file_bytes=4 * KIB,
        )
        self._disk = open_disk(path, self._options)
        self._model: Rows = {}
        self._views: list[View] = []
        self._batches = 0
        self._undo: list[Changes] = []  # the previous rows of each batch since the last flush

    async def run(self) -> None:
        """Run all rounds. Raise `AssertionError` or `StorageFailed` if the database is wrong."""
        try:
            for _ in range(self._scale.rounds):
                await self._fill()
                await self._delete_under_views()
                await self._compact_without_views()
                await self._restart()
        finally:
            for view in self._views:
                view.snapshot.close()
            await self._disk.close()

    # The phases of a round

    async def _fill(self) -> None:
        while len(self._model) < self._scale.rows:
            await self._put_new_keys(0, POSITIONS)
        await self._flush()
        await asyncio.to_thread(
            wait_for,
            lambda: max(levels_with_tables(self._disk)) >= self._scale.deepest_level,
            f"a table in level {self._scale.deepest_level}",
            COMPACTION_SECONDS,
        )

    async def _delete_under_views(self) -> None:
        await self._open_view()
        await self._run_steps(
            {
                self._delete_range: 3,
                self._delete_scattered_keys: 4,
                self._expire_keys: 2,
                self._overwrite_keys: 2,
                self._put_nearby_keys: 2,
                self._open_view: 1,
                self._close_newer_view: 1,
                self._read_view: 6,
                self._read_database: 2,
                self._compact_small_range: 1,
                self._compact_dead_space: 1,
                self._rewrite_files: 1,
                self._flush: 1,
            }
        )
        await self._compact_range(*ALL)
        self._check_database()
        while self._views:
            self._close_view(self._views.pop())

    async def _compact_without_views(self) -> None:
        stops = self._scale.steps
        for stop in range(stops):  # LevelDB, too, works through a level in key order.
            await self._compact_around(int((stop + self._rng.random()) * POSITIONS / stops))
        self._check_database()
        await self._run_steps(
            {
                self._compact_around_random_key: 2,
                self._overwrite_keys: 1,
                self._put_nearby_keys: 2,
                self._read_database: 2,
                self._rewrite_files: 1,
                self._restart: 1,
            }
        )
        await self._rng.choice([self._reclaim, self._compact_dead_space])()
        await self._rewrite_files()
        await self._expire_keys()
        self._check_database()

    async def _run_steps(self, weights: dict[Operation, int]) -> None:
        """Run the operations in random order, each about as often as its weight says."""
        deck = [operation for operation, weight in weights.items() for _ in range(weight)]
        steps = deck * -(-self._scale.steps // len(deck))
        for operation in self._rng.sample(steps, self._scale.steps):
            await operation()

    # Writes

    async def _write(self, changes: Changes) -> None:
        self._batches += 1
        changes[LAST_BATCH] = b"%d" % self._batches
        self._undo.append({key: self._model.get(key) for key in changes})
        self._apply(changes)
        self._disk.write(list(changes.items()))
        if self._views:
            self.coverage.deletes_under_views += sum(value is None for value in changes.values())
        if self._rng.random() < 0.7:  # Otherwise, the next operation finds the rows in the buffer.
            await self._disk.space.drain_buffer()
            self._record_levels()

    def _apply(self, changes: Changes) -> None:
        for key, value in changes.items():
            if value is None:
                self._model.pop(key, None)
            else:
                self._model[key] = value

    def _new_key(self, start: int, stop: int) -> bytes:
        padding = self._rng.randbytes(self._rng.randrange(KEY_BYTES // 2, KEY_BYTES * 3 // 2))
        return key_at(self._rng.randrange(start, stop)) + padding

    def _new_value(self) -> bytes:
        """Return a value for a table, for a batch file, or rarely for a file of its own."""
        sizes = [(0, 40), (BATCH_VALUE_BYTES, 600), (OWN_FILE_BYTES, 2 * OWN_FILE_BYTES)]
        (size_range,) = self._rng.choices(sizes, weights=[600, 400, 3])
        return self._rng.randbytes(self._rng.randrange(*size_range))

    def _random_positions(self, fraction: float) -> tuple[int, int]:
        width = int(POSITIONS * fraction)
        start = self._rng.randrange(POSITIONS - width)
        return start, start + width

    def _random_range(self, fraction: float) -> tuple[bytes, bytes]:
        start, stop = self._random_positions(fraction)
        return key_at(start), key_at(stop)

    def _sample_keys(self, count: int) -> list[bytes]:
        keys = [key for key in self._model if key.startswith(DATA)]
        return self._rng.sample(keys, min(count, len(keys)))

    async def _put_new_keys(self, start: int, stop: int) -> None:
        changes: Changes = {}
        for _ in range(BATCH_ROWS):
            key = self._new_key(start, stop)
            changes[key] = self._new_value()
            if self._rng.random() < 0.1:
                deadline = self._batches + self._rng.randrange(50)
                changes[DEADLINES + b"%08d" % deadline + key] = b""
        await self._write(changes)

    async def _put_nearby_keys(self) -> None:
        await self._put_new_keys(*self._random_positions(0.05))

    async def _overwrite_keys(self) -> None:
        await self._write({key: self._new_value() for key in self._sample_keys(BATCH_ROWS)})

    async def _delete_scattered_keys(self) -> None:
        await self._write(dict.fromkeys(self._sample_keys(len(self._model) // 8)))

    async def _delete_range(self) -> None:
        """Delete the keys that the database lists in a range, in order and in several batches."""
        keys = [key for key, _ in self._scan_database(*self._random_range(0.2))]
        for first in range(0, len(keys), BATCH_ROWS):
            await self._write(dict.fromkeys(keys[first : first + BATCH_ROWS]))

    async def _expire_keys(self) -> None:
        """Delete the index rows that are due, and their keys. Time is counted in batches."""
        now = DEADLINES + b"%08d" % self._batches
        due = [row for row, _ in self._scan_database(DEADLINES, now)]
        await self._write(dict.fromkeys(due + [row[len(now) :] for row in due]))

    # Compaction and reclamation

    async def _flush(self) -> None:
        await self._disk.flush()
        self._undo.clear()
        self._record_levels()
        files = self._disk.path.glob("large/*")
        self.coverage.file_suffixes |= {file.suffix for file in files}

    def _record_levels(self) -> None:
        self.coverage.levels = max(self.coverage.levels, levels_with_tables(self._disk), key=len)

    async def _compact_range(self, lo: bytes, hi: bytes) -> None:
        """Compact as after a long run of deletes, which takes more rows than this workload has."""
        await self._disk.space.drain_buffer()
        await self._disk.space._in_background(partial(self._disk._reclaimer.compact_range, lo, hi))

    async def _compact_small_range(self) -> None:
        await self._compact_range(*self._random_range(0.05))

    async def _compact_around(self, position: int) -> None:
        """Make LevelDB rewrite one table of the deepest level, but not its neighbors."""
        self._disk.write([(key_at(position), None)])  # No row has this key, which lacks padding.
        await self._compact_range(key_at(position), key_at(position + 1))

    async def _compact_around_random_key(self) -> None:
        await self._compact_around(self._rng.randrange(POSITIONS))

    async def _compact_dead_space(self) -> None:
        space = self._disk.space
        await space.drain_buffer()
        await space.flush()
        pieces = (await space.estimate()).pieces
        with suppress(CompactionDeferred):
            for piece in pieces:
                if piece.dead:
                    await space.compact(piece)
        await space.flush()

    async def _rewrite_files(self) -> None:
        await self._disk.space.drain_buffer()
        await rewrite(self._disk, everything=self._rng.random() < 0.5)
        await self._disk.space.flush()

    async def _reclaim(self) -> None:
        """Do what a node does on a nearly full disk."""
        self._disk.reclaim()
        await settle(self._disk)
        await self._disk.space._in_background(lambda: None)  # runs after the compaction

    async def _restart(self) -> None:
        """Reopen the database. It may lose the last batches, but none from before a flush."""
        if self._rng.random() < 0.5:
            await self._flush()
        await self._disk.close()
        self._disk = open_disk(self._disk.path, self._options)
        lost = self._batches - int(self._disk.get(LAST_BATCH) or 0)
        assert 0 <= lost <= len(self._undo), f"{lost} batches lost, {len(self._undo)} unflushed"
        for _ in range(lost):
            self._apply(self._undo.pop())
        self._batches -= lost
        self._undo.clear()
        self._check_database()

    # Reads

    def _scan_database(self, lo: bytes, hi: bytes, *, reverse: bool = False) -> list[Row]:
        found = list(self._disk.range(lo, hi, reverse=reverse))
        expected = sorted(
            (row for row in self._model.items() if lo <= row[0] < hi), reverse=reverse
        )
        assert_same_rows(found, expected, "the database")
        return found

    def _check_database(self) -> None:
        self._scan_database(*ALL)

    async def _read_database(self) -> None:
        self._scan_database(*self._random_range(0.1), reverse=self._rng.random() < 0.5)
        changed = list(self._undo[-1]) if self._undo else []
        self._check_gets(self._disk, self._model, self._sample_keys(20) + changed[:20])

    def _check_gets(self, source: LevelDB | DiskSnapshot, rows: Rows, keys: list[bytes]) -> None:
        found = [(key, value) for key in keys if (value := source.get(key)) is not None]
        expected = [(key, rows[key]) for key in keys if key in rows]
        assert_same_rows(found, expected, f"`{type(source).__name__}.get`")

    async def _open_view(self) -> None:
        if len(self._views) < VIEWS_MAX:
            await self._overwrite_keys()  # The view may have to include buffered rows.
            self._views.append(View(self._disk.snapshot(), dict(self._model), sorted(self._model)))

    async def _close_newer_view(self) -> None:
        if len(self._views) > 1:
            self._close_view(self._views.pop(self._rng.randrange(1, len(self._views))))

    def _close_view(self, view: View) -> None:
        """Finish the view's scans, check all of its rows, and close it."""
        try:
            for found, expected in view.scans:
                assert_same_rows(list(found), list(expected), "the rest of a view's scan")
            rows = [(key, view.rows[key]) for key in view.keys]
            assert_same_rows(list(view.snapshot.range(*ALL)), rows, "a view")
            self.coverage.rows_read_from_views += len(rows)
        finally:
            view.snapshot.close()

    async def _read_view(self) -> None:
        """Continue all scans of one view in turns, with point reads between them."""
        view = self._rng.choice(self._views)
        if len(view.scans) == SCANS_MAX:
            view.scans.pop(0)  # abandons an unfinished scan
        lo, hi = self._random_range(0.3)
        reverse = self._rng.random() < 0.5
        keys = sorted(keys_between(view.keys, lo, hi), reverse=reverse)
        expected = iter([(key, view.rows[key]) for key in keys])
        view.scans.append((view.snapshot.range(lo, hi, reverse=reverse), expected))
        for found, expected in view.scans * 2:
            count = self._rng.randrange(1, 200)
            rows = list(islice(found, count))
            assert_same_rows(rows, list(islice(expected, count)), "a view's scan")
            self.coverage.rows_read_from_views += len(rows)
            old_and_new_keys = self._rng.sample(view.keys, 3) + self._sample_keys(3)
            self._check_gets(view.snapshot, view.rows, old_and_new_keys)


def run_workload(path: Path, seed: int, scale: Scale, compression: str | None = None) -> Coverage:
    """Run the workload in a new database at `path`, and return what it has reached."""

    async def main() -> Coverage:
        workload = EngineWorkload(path, seed, scale, compression)
        await workload.run()
        return workload.coverage

    return asyncio.run(main())
