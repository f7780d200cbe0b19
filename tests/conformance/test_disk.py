"""Conformance tests for the disk adapters: simulated, in-memory and LevelDB.

To add an adapter, write a `Bench` for it and add it to `BENCHES`.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Protocol

import pytest

from labrpc.sim.disk import SimDrive
from labrpc.sim.loop import run
from raft.disk.leveldb import LevelDB
from raft.disk.memory import MemoryDisk, MemorySlot
from raft.disk.range_heads import small_rows
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.ports import Disk, SizeEstimator, Slot


class Bench(Protocol):
    """A storage location for one disk adapter."""

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run a scenario on the kind of loop that this adapter needs."""
        ...

    def open(self) -> Disk:
        """Return a handle on the map, closing the previous one."""
        ...

    def slot(self) -> Slot:
        """Return a handle on the slot's record."""
        ...

    def dispose(self) -> None: ...


class SimBench:
    def __init__(self, directory: Path) -> None:
        self._drive = SimDrive(Random(1))

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        run(main)

    def open(self) -> Disk:
        return self._drive.disk("map")

    def slot(self) -> Slot:
        return self._drive.slot("record")

    def dispose(self) -> None:
        pass


class MemoryBench:
    def __init__(self, directory: Path) -> None:
        self._disk, self._slot = MemoryDisk(), MemorySlot()

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        asyncio.run(main)

    def open(self) -> Disk:
        return self._disk

    def slot(self) -> Slot:
        return self._slot

    def dispose(self) -> None:
        pass


class LevelDBBench:
    """Uses real files. The map trusts its WAL, which is safe if all writes are synced."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._worker = Worker("slots")
        self._slots: list[FileSlot] = []
        self._created = False

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        asyncio.run(main)

    def open(self) -> Disk:
        path = self._directory / "map"
        if self._created:
            return LevelDB.open(path, trust_log=True)
        self._created = True
        return LevelDB.create(path)

    def slot(self) -> Slot:
        self._slots.append(FileSlot(self._directory / "record", self._worker))
        return self._slots[-1]

    def dispose(self) -> None:
        self._worker.stop()
        for slot in self._slots:
            slot.close()


BENCHES: dict[str, Callable[[Path], Bench]] = {
    "sim": SimBench,
    "memory": MemoryBench,
    "leveldb": LevelDBBench,
}


@pytest.fixture(params=sorted(BENCHES))
def bench(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bench]:
    made = BENCHES[request.param](tmp_path)
    yield made
    made.dispose()


def keys(rows: Iterator[tuple[bytes, bytes]]) -> list[bytes]:
    return [key for key, _ in rows]


@pytest.mark.parametrize("seed", range(3))
def test_small_rows_equal_the_first_rows_of_a_model(bench: Bench, seed: int) -> None:
    """The rows are buffered, on their way to the database, or in it, and some are at its ends."""

    async def main() -> None:
        disk, rng, model = bench.open(), Random(seed), {}

        def word() -> bytes:
            return bytes(rng.choices(b"abc", k=rng.randint(1, 3)))

        for step in range(150):
            batch = [(word(), rng.choice([None, b"%d" % step])) for _ in range(rng.randint(0, 6))]
            disk.write(batch)
            model.update(batch)
            if rng.random() < 0.05:
                await disk.flush()
            for _ in range(5):
                lo, hi = sorted([word(), word()])
                count, reverse = rng.choice([1, 3, 99]), rng.random() < 0.5
                rows = [row for row in model.items() if row[1] and lo <= row[0] < hi]
                expected = [(key[1:], value) for key, value in sorted(rows, reverse=reverse)]
                found = small_rows(disk, lo, hi, count, 1, reverse)
                assert list(zip(*found, strict=True)) == expected[:count]
        await disk.close()

    bench.run(main())


def test_write_is_readable_immediately(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()

        disk.write([(b"k", b"1"), (b"l", b"")])

        assert disk.get(b"k") == b"1"
        assert disk.get(b"l") == b"", "an empty value must differ from an absent one"
        assert disk.get(b"m") is None
        await disk.close()

    bench.run(main())


@pytest.mark.parametrize("bench", ["leveldb", "sim"], indirect=True)
@pytest.mark.parametrize("value_bytes", [1000, 200_000])
def test_size_of_a_flushed_range_is_close_to_the_size_of_its_rows(
    bench: Bench, value_bytes: int
) -> None:
    async def main() -> None:
        disk, rng = bench.open(), Random(1)
        assert isinstance(disk, SizeEstimator)
        sizes = {b"a" * 28: 400_000, b"b" * 28: 0, b"c" * 28: 1_200_000}

        for prefix, size in sizes.items():
            rows = range(size // value_bytes)
            disk.write([(prefix + b"%d" % n, rng.randbytes(value_bytes)) for n in rows])
        await disk.flush()

        found = {prefix: disk.size(prefix, prefix + b"\xff") for prefix in sizes}
        assert found == pytest.approx(sizes, rel=0.1, abs=4096)
        assert disk.size(b"a", b"d") == pytest.approx(1_600_000, rel=0.1)
        await disk.close()

    bench.run(main())


class Late:
    """A row that is encoded on demand."""

    def __init__(self, value: bytes) -> None:
        self._value = value

    def __len__(self) -> int:
        return len(self._value)

    def encode(self) -> bytes:
        return self._value


def test_lazily_encoded_row_reads_as_bytes_on_every_path(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        rows: list[tuple[bytes, Any]] = [(b"a", Late(b"1")), (b"b", b"2"), (b"c", Late(b"3"))]
        made = [(b"a", b"1"), (b"b", b"2"), (b"c", b"3")]

        disk.write(rows)

        assert [disk.get(key) for key in (b"a", b"b", b"c")] == [b"1", b"2", b"3"]
        assert list(disk.range(b"", b"\xff")) == made
        assert list(disk.range(b"", b"\xff", reverse=True)) == made[::-1]
        seen = disk.snapshot()
        disk.write([(b"a", Late(b"4")), (b"c", None)])  # type: ignore[list-item]
        assert list(seen.range(b"", b"\xff")) == made
        assert seen.get(b"a") == b"1"
        seen.close()
        await disk.flush()
        assert list(disk.range(b"", b"\xff")) == [(b"a", b"4"), (b"b", b"2")]
        await disk.close()

    bench.run(main())


def test_a_batch_is_applied_in_order(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()

        disk.write([(b"k", b"1"), (b"k", None), (b"k", b"2"), (b"gone", b"x"), (b"gone", None)])
        await disk.sync([(b"s", b"1"), (b"s", b"2")])

        assert list(disk.range(b"", b"\xff")) == [(b"k", b"2"), (b"s", b"2")]
        await disk.close()

    bench.run(main())


@pytest.mark.parametrize(
    ("lo", "hi", "found"),
    [
        pytest.param(b"b", b"d", [b"b", b"c"], id="the low end is in and the high end is not"),
        pytest.param(b"aa", b"c", [b"b"], id="the ends need not exist"),
        pytest.param(b"b", b"c", [b"b"], id="the low end alone"),
        pytest.param(b"", b"\xff", [b"a", b"b", b"c", b"d"], id="everything"),
        pytest.param(b"c", b"c", [], id="nothing lies between a key and itself"),
        pytest.param(b"d", b"b", [], id="nothing lies between ends that crossed"),
        pytest.param(b"x", b"y", [], id="nothing lies past the last key"),
    ],
)
def test_ranges_come_in_key_order(bench: Bench, lo: bytes, hi: bytes, found: list[bytes]) -> None:
    async def main() -> None:
        disk = bench.open()
        disk.write([(key, key.upper()) for key in (b"c", b"a", b"d", b"b")])

        assert keys(disk.range(lo, hi)) == found
        assert keys(disk.range(lo, hi, reverse=True)) == found[::-1]
        assert list(disk.range(lo, hi)) == [(key, key.upper()) for key in found]
        await disk.close()

    bench.run(main())


def test_keys_are_ordered_as_bytes(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        ordered = [b"\x00", b"\x00\x00", b"\x01", b"a", b"a\x00", b"aa", b"\x7f", b"\x80", b"\xfe"]

        disk.write([(key, b"x") for key in reversed(ordered)])

        assert keys(disk.range(b"", b"\xff")) == ordered
        await disk.close()

    bench.run(main())


def test_a_range_does_not_see_what_is_written_while_it_is_read(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        disk.write([(b"a", b"1"), (b"b", b"1"), (b"c", b"1")])

        rows = disk.range(b"", b"\xff")
        first = next(rows)
        disk.write([(b"b", None), (b"c", b"2"), (b"d", b"2")])

        assert [first, *rows] == [(b"a", b"1"), (b"b", b"1"), (b"c", b"1")]
        await disk.close()

    bench.run(main())


def test_snapshot_does_not_see_later_writes(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        disk.write([(b"a", b"1"), (b"b", b"1")])

        snapshot = disk.snapshot()
        disk.write([(b"a", b"2"), (b"b", None), (b"c", b"2")])
        later = disk.snapshot()
        await disk.sync([(b"d", b"3")])

        assert list(snapshot.range(b"", b"\xff")) == [(b"a", b"1"), (b"b", b"1")]
        assert list(snapshot.range(b"", b"\xff", reverse=True)) == [(b"b", b"1"), (b"a", b"1")]
        assert (snapshot.get(b"b"), snapshot.get(b"c")) == (b"1", None)
        assert list(later.range(b"", b"\xff")) == [(b"a", b"2"), (b"c", b"2")]
        snapshot.close()
        later.close()
        await disk.close()

    bench.run(main())


def test_syncs_resolve_in_call_order_and_are_visible_then(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        resolved: list[int] = []
        futures: list[asyncio.Future[None]] = []

        def note(number: int, _: "asyncio.Future[None]") -> None:
            resolved.append(number)

        for number in range(10):
            future = disk.sync([(b"k", b"%d" % number), (b"k%d" % number, b"x")])
            future.add_done_callback(partial(note, number))
            futures.append(future)
            if number % 3 == 0:
                await asyncio.sleep(0)

        await futures[4]
        assert disk.get(b"k4") == b"x"
        await futures[-1]
        await asyncio.sleep(0)

        assert resolved == list(range(10))
        assert disk.get(b"k") == b"9"
        await disk.close()

    bench.run(main())


def test_cancelled_sync_is_still_written(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()

        given_up = disk.sync([(b"a", b"1")])
        after = disk.sync([(b"b", b"1")])
        given_up.cancel()
        await after

        assert (disk.get(b"a"), disk.get(b"b")) == (b"1", b"1")
        await disk.close()

    bench.run(main())


def test_an_empty_sync_resolves(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        await disk.sync([])
        await disk.close()

    bench.run(main())


def test_synced_and_flushed_rows_survive_a_reopen(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        disk.write([(b"flushed", b"1"), (b"gone", b"1")])
        disk.write([(b"gone", None)])
        await disk.flush()
        await disk.sync([(b"synced", b"2")])
        await disk.close()

        disk = bench.open()
        assert list(disk.range(b"", b"\xff")) == [(b"flushed", b"1"), (b"synced", b"2")]
        await disk.close()

    bench.run(main())


def test_close_waits_for_pending_syncs(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        disk.sync([(b"a", b"1")])
        await asyncio.sleep(0)
        disk.sync([(b"b", b"1")])
        await disk.close()

        disk = bench.open()
        assert keys(disk.range(b"", b"\xff")) == [b"a", b"b"]
        await disk.close()

    bench.run(main())


def test_a_flush_of_nothing_returns(bench: Bench) -> None:
    async def main() -> None:
        disk = bench.open()
        await disk.flush()
        await asyncio.gather(disk.flush(), disk.flush())
        await disk.close()

    bench.run(main())


def test_a_slot_reads_as_empty_before_its_first_write(bench: Bench) -> None:
    async def main() -> None:
        assert bench.slot().read() == b""

    bench.run(main())


def test_a_slot_holds_its_last_record(bench: Bench) -> None:
    async def main() -> None:
        slot = bench.slot()

        for record in (b"first" * 10, b"second" * 10, b"second" * 10):
            await slot.write(record)
            assert slot.read()[: len(record)] == record

    bench.run(main())


def test_slot_writes_land_in_call_order(bench: Bench) -> None:
    async def main() -> None:
        slot = bench.slot()

        first, second = slot.write(b"1111"), slot.write(b"2222")
        await second

        assert first.done()
        assert slot.read()[:4] == b"2222"

    bench.run(main())
