"""Tests for the compaction schedule, in virtual time and on a model of a database's space."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from raft.disk.dead_space import SizedRange
from raft.disk.leveldb_space import CompactionDeferred, SpaceEstimate
from raft.disk.range_heads import Range
from raft.errors import StorageFailed
from shardkv.common.limits import MIB
from shardkv.node.compaction import Compactor
from shardkv.node.compaction_policy import (
    CHECK_SECONDS,
    COMPACTION_SHARE,
    POSTPONE_SECONDS_MAX,
    SURVEY_SHARE,
    WASTE_SECONDS_MAX,
    WASTE_SHARE,
)

PIECE = 16 * MIB
MINUTE, HOUR, DAY = 60, 3600, 24 * 3600


class ModelSpace:
    """A database of 100 pieces, each of which takes a second to compact."""

    def __init__(self) -> None:
        self.written = self.obsolete_bytes = self.obsolete_tables = 0
        self.sizes, self.dead = [PIECE] * 100, [0] * 100
        self.flushes = self.surveys = self.trims = 0
        self.compacted: list[int] = []
        self.survey_seconds = 0.0
        self.dead_file_bytes = 0
        """Each batch file has one dead MiB, and takes a second to rewrite."""
        self.overestimates = self.is_full = self.is_moving = self.is_behind = False
        self.error: Exception | None = None
        self.on_slow_scan: Callable[[float, Sequence[Range]], None] | None = None

    def delete(self, piece: int, size: int) -> None:
        self.dead[piece] += size
        self.written += 100

    async def scan_slowly(self, piece: int, seconds: int, *, dead: int = 0) -> None:
        """Waste a millisecond on one piece 100 times a second, with this much always dead."""
        for _ in range(100 * seconds):
            self.sizes[piece], self.dead[piece] = 2 * dead, dead
            if self.on_slow_scan is not None:
                self.on_slow_scan(0.001, [(bytes([piece]), b"")])
            await asyncio.sleep(0.01)

    async def find_dead_pieces(self, ranges: Sequence[Range]) -> list[SizedRange]:
        numbers = {lo[0] for lo, _ in ranges if self.dead[lo[0]]}
        return [SizedRange((bytes([n]),), b"", self.sizes[n], self.dead[n]) for n in numbers]

    async def check_free_space(self) -> None:
        if self.is_full:
            raise CompactionDeferred("the disk is full")

    async def drain_buffer(self) -> None:
        assert not self.is_full

    async def discard_old_wal(self) -> None: ...

    async def has_obsolete_tables(self) -> bool:
        return self.obsolete_tables > 0

    async def flush(self) -> None:
        self.flushes += 1
        self.obsolete_bytes = self.obsolete_tables = 0

    async def choose_files(self, *, everything: bool) -> deque[int]:
        return deque([MIB] * (self.dead_file_bytes // MIB))

    async def rewrite_files(self, files: deque[int]) -> int:
        if self.error is not None:
            raise self.error
        await asyncio.sleep(1)
        self.dead_file_bytes -= MIB
        self.obsolete_bytes += MIB
        return files.popleft()

    async def estimate(self) -> SpaceEstimate:
        self.surveys += 1
        pairs = enumerate(zip(self.sizes, self.dead, strict=True))
        return SpaceEstimate(
            [SizedRange((bytes([n]),), b"", *pair) for n, pair in pairs], self.survey_seconds
        )

    async def compact(self, piece: SizedRange) -> int:
        if self.error is not None:
            raise self.error
        number = piece.starts[0][0]
        self.compacted.append(number)
        await asyncio.sleep(1)
        freed = 0 if self.overestimates else self.dead[number]
        self.sizes[number] -= freed
        self.dead[number] -= freed
        return freed


def scenario(test: Callable[[ModelSpace, Compactor], Awaitable[None]]) -> Callable[[], None]:
    """Turn a coroutine function into a test that runs it beside a started compactor."""

    async def nothing(*_: object) -> None: ...

    async def main() -> None:
        space = ModelSpace()

        async def trim_logs(_: bool) -> None:
            space.trims += 1

        async def measure() -> int:
            return sum(space.sizes)

        compactor = Compactor(
            {"data": space},
            trim_logs,
            nothing,
            measure,
            lambda: space.is_moving,
            lambda: space.is_behind,
        )
        compactor.start()
        await test(space, compactor)
        await compactor.close()

    return lambda: run(main())


@scenario
async def test_an_idle_store_is_surveyed_once_and_never_rewritten(
    space: ModelSpace, _: Compactor
) -> None:
    await asyncio.sleep(HOUR)
    assert (space.surveys, space.flushes, space.compacted) == (1, 0, [])


@scenario
async def test_an_idle_store_deletes_the_tables_that_a_reader_has_released(
    space: ModelSpace, _: Compactor
) -> None:
    await asyncio.sleep(HOUR)
    space.obsolete_tables = 9
    await asyncio.sleep(MINUTE)
    assert (space.flushes, space.obsolete_tables) == (1, 0)


@scenario
async def test_dead_space_from_before_a_restart_is_freed_without_a_write(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.dead[3], space.dead[7] = PIECE // 2, PIECE
    await asyncio.sleep(MINUTE)
    assert space.compacted == [7, 3]
    database = compactor.databases["data"]
    assert (database.dead_bytes, database.freed_bytes) == (0, PIECE + PIECE // 2)
    surveys = space.surveys
    await asyncio.sleep(HOUR)
    assert (space.surveys, space.compacted) == (surveys, [7, 3])


@scenario
async def test_nothing_is_written_to_a_full_disk_until_it_has_space_again(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.is_full, space.written, space.dead[3] = True, 10 * MIB, PIECE
    await asyncio.sleep(HOUR)
    assert (await compactor.compact()).incomplete == "the disk is full"
    assert (space.trims, space.flushes, space.compacted) == (0, 0, [])

    space.is_full = False
    await asyncio.sleep(MINUTE)
    assert space.trims and space.compacted == [3]
    assert not compactor.databases["data"].deferred


@scenario
async def test_a_move_postpones_compaction_until_it_ends(space: ModelSpace, _: Compactor) -> None:
    space.is_moving = True
    space.delete(3, PIECE)
    await asyncio.sleep(MINUTE)
    assert space.compacted == []
    space.is_moving = False
    await asyncio.sleep(MINUTE)
    assert space.compacted == [3]


@scenario
async def test_compaction_debt_leaves_only_one_piece_in_a_long_while(
    space: ModelSpace, _: Compactor
) -> None:
    space.is_behind = True
    space.delete(3, PIECE)
    space.delete(4, PIECE)
    await asyncio.sleep(POSTPONE_SECONDS_MAX + MINUTE)
    assert len(space.compacted) == 1
    space.is_behind = False
    await asyncio.sleep(MINUTE)
    assert sorted(space.compacted) == [3, 4]


@scenario
async def test_a_long_move_postpones_each_compaction_for_a_limited_time(
    space: ModelSpace, _: Compactor
) -> None:
    space.is_moving = True
    for piece in (3, 4):
        space.delete(piece, PIECE)
        await asyncio.sleep(POSTPONE_SECONDS_MAX - MINUTE)
        assert piece not in space.compacted
        await asyncio.sleep(MINUTE + 2 * CHECK_SECONDS)
        assert piece in space.compacted


@scenario
async def test_a_few_deletes_everywhere_rewrite_nothing(space: ModelSpace, _: Compactor) -> None:
    for piece in range(100):
        space.delete(piece, PIECE // 10)
        await asyncio.sleep(CHECK_SECONDS)
    assert space.compacted == []
    space.delete(5, PIECE // 2)
    await asyncio.sleep(MINUTE)
    assert space.compacted == [5]


@scenario
async def test_steady_churn_is_limited_to_a_share_of_the_time(
    space: ModelSpace, _: Compactor
) -> None:
    for _second in range(HOUR):
        space.sizes[:5], space.dead[:5] = [PIECE] * 5, [PIECE // 2] * 5
        space.written += MIB
        await asyncio.sleep(1)
    assert HOUR * COMPACTION_SHARE / 2 < len(space.compacted) <= HOUR * COMPACTION_SHARE


@scenario
async def test_surveys_are_limited_and_a_busy_store_is_not_flushed(
    space: ModelSpace, _: Compactor
) -> None:
    space.survey_seconds = 2.0
    for _second in range(HOUR):
        space.written += MIB
        await asyncio.sleep(1)
    assert 10 < space.surveys <= HOUR * SURVEY_SHARE / 2
    assert space.flushes == 0
    await asyncio.sleep(HOUR)
    assert space.flushes == 1


@scenario
async def test_a_busy_store_deletes_obsolete_files_once_a_minute(
    space: ModelSpace, _: Compactor
) -> None:
    for _second in range(10 * MINUTE):
        space.written += MIB
        space.obsolete_bytes += MIB
        await asyncio.sleep(1)
    assert space.flushes == 10


@scenario
async def test_a_wrong_estimate_backs_off_but_real_deletes_do_not_wait(
    space: ModelSpace, _: Compactor
) -> None:
    space.overestimates = True
    space.delete(0, PIECE // 2)
    await asyncio.sleep(DAY / 4)
    assert 2 < len(space.compacted) <= 7
    space.overestimates = False
    space.delete(1, PIECE)
    await asyncio.sleep(MINUTE)
    assert 1 in space.compacted


@scenario
async def test_losing_a_race_with_leveldb_does_not_delay_later_compactions(
    space: ModelSpace, _: Compactor
) -> None:
    space.overestimates = True
    for piece in range(10):
        space.delete(piece, PIECE // 2)
        await asyncio.sleep(CHECK_SECONDS + 5)
        assert space.compacted[-1] == piece
        space.dead[piece] = 0  # LevelDB's own compaction freed it
        await asyncio.sleep(MINUTE)


@scenario
async def test_a_deferred_compaction_is_reported_and_retried(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.error = CompactionDeferred("no free space")
    space.delete(0, PIECE)
    await asyncio.sleep(MINUTE)
    assert (await compactor.compact()).incomplete == "no free space"
    assert space.compacted == []
    space.error = None
    await asyncio.sleep(MINUTE)
    assert (space.compacted, compactor.databases["data"].deferred) == ([0], "")


@scenario
async def test_requests_share_one_pass_that_outlives_a_caller(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.delete(9, 1000)
    impatient, patient = (asyncio.ensure_future(compactor.compact()) for _ in range(2))
    await asyncio.sleep(5)
    impatient.cancel()
    assert (await patient).freed == 1000
    assert space.compacted == list(range(100))


@scenario
async def test_shutdown_ends_a_request_at_once(space: ModelSpace, compactor: Compactor) -> None:
    running = asyncio.ensure_future(compactor.compact())
    await asyncio.sleep(2.5)
    waiting = asyncio.ensure_future(compactor.compact())
    await asyncio.sleep(0)
    await compactor.close()
    for request in (running, waiting, compactor.compact()):
        with pytest.raises(Refused, match="shutting down"):
            await request
    await asyncio.sleep(MINUTE)
    assert len(space.compacted) == 3


@scenario
async def test_a_storage_failure_stops_compaction(space: ModelSpace, compactor: Compactor) -> None:
    space.error = StorageFailed("the disk is broken")
    for _ in range(2):
        with pytest.raises(Refused):
            await compactor.compact()
    await asyncio.sleep(HOUR)
    assert space.surveys == 1


@scenario
async def test_slow_scans_get_a_small_range_compacted_at_once(
    space: ModelSpace, _: Compactor
) -> None:
    await space.scan_slowly(3, 1, dead=MIB // 10)
    assert (space.compacted, space.surveys) == ([3], 0)


@scenario
async def test_scans_that_are_slow_without_dead_rows_back_off_and_rewrite_nothing(
    space: ModelSpace, _: Compactor
) -> None:
    await space.scan_slowly(3, 5 * MINUTE)
    assert space.compacted == []
    assert 0 < space.flushes <= 10 + 5 * MINUTE * 0.1 / WASTE_SECONDS_MAX


@scenario
async def test_constant_slow_scans_neither_compact_all_the_time_nor_starve_the_survey(
    space: ModelSpace, compactor: Compactor
) -> None:
    scans = asyncio.create_task(space.scan_slowly(3, 5 * MINUTE, dead=MIB // 10))
    await asyncio.sleep(MINUTE)
    space.delete(7, PIECE)
    await asyncio.sleep(3 * CHECK_SECONDS)
    assert 7 in space.compacted
    assert (await compactor.compact()).incomplete == ""
    await scans
    assert 10 < space.compacted.count(3) <= 5 * MINUTE * 0.1 / WASTE_SHARE / 2


@scenario
async def test_slow_scans_write_nothing_to_a_full_disk_or_during_a_move(
    space: ModelSpace, _: Compactor
) -> None:
    for space.is_full, space.is_moving in ((True, False), (False, True)):
        await space.scan_slowly(3, MINUTE, dead=MIB // 10)
        assert (space.flushes, space.compacted) == (0, [])
    space.is_moving = False
    await space.scan_slowly(3, MINUTE, dead=MIB // 10)
    assert 3 in space.compacted


@scenario
async def test_batch_files_are_rewritten_half_the_time(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.dead_file_bytes = 20 * MIB
    await asyncio.sleep(CHECK_SECONDS + 20)
    assert space.dead_file_bytes == 10 * MIB

    await asyncio.sleep(21)
    assert space.dead_file_bytes == space.obsolete_bytes == 0
    assert compactor.databases["data"].freed_bytes == 20 * MIB


@scenario
async def test_deferred_rewrite_is_reported_and_retried(
    space: ModelSpace, compactor: Compactor
) -> None:
    space.sizes, space.dead = [], []
    space.dead_file_bytes, space.error = MIB, CompactionDeferred("a backup is running")
    assert (await compactor.compact()).incomplete == "a backup is running"
    await asyncio.sleep(MINUTE)
    assert compactor.databases["data"].deferred == "a backup is running"

    space.error = None
    await asyncio.sleep(MINUTE)
    assert space.dead_file_bytes == 0
    assert compactor.databases["data"].deferred == ""
