"""Tests for measuring compaction debt, and for manual compactions that must not block writers."""

import asyncio
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from labrpc.sim.loop import run
from raft.disk import leveldb_reclaim
from raft.disk.compaction_debt import LEVEL_0, MEMTABLE, SAMPLE_BYTES, WRITE_QUEUE, DebtMeter
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.ports import NO_DEBT
from shardkv.protocol.monitoring import DEBT_CAUSES


def test_status_can_describe_every_cause() -> None:
    assert set(DEBT_CAUSES) == {LEVEL_0, MEMTABLE, WRITE_QUEUE}


def test_level_0_is_measured_after_a_write_and_then_only_while_there_is_debt(tmp_path) -> None:
    async def main() -> None:
        tables, seen = [b"9", b"13", b"6", b"12"], []
        db = SimpleNamespace(get_property=lambda _: tables.pop(0))
        writer = SimpleNamespace(submit=lambda job, done: done(job()))
        meter = DebtMeter(tmp_path, db, writer, 1000, lambda: 0.0)
        meter.on_debt = lambda: seen.append(meter.debt)

        meter.record_sync(SAMPLE_BYTES - 1)
        await asyncio.sleep(10)
        assert not seen
        meter.record_sync(SAMPLE_BYTES)
        await asyncio.sleep(10)
        assert seen == [(0.5, LEVEL_0), (1.0, LEVEL_0)]
        assert meter.debt == NO_DEBT and tables == [b"12"]

    run(main())


def test_a_memtable_that_fills_before_the_previous_one_is_flushed_is_debt(tmp_path: Path) -> None:
    async def main() -> None:
        disk, reported = LevelDB.create(tmp_path, LOG_OPTIONS), asyncio.Event()
        disk.debt_gauge.on_debt = reported.set
        (tmp_path / "000001.log").touch()
        rows = LOG_OPTIONS.write_buffer_bytes // 1000
        await disk.sync([(b"%d" % number, bytes(500)) for number in range(rows)])
        await asyncio.wait_for(reported.wait(), 30)
        debt = disk.debt_gauge.debt
        await disk.close()
        assert debt == (pytest.approx(0.55, abs=0.1), MEMTABLE)

    asyncio.run(main())


def test_debt_is_reported_while_the_writer_thread_is_blocked(tmp_path: Path) -> None:
    async def main() -> None:
        disk, reported, unblocked = LevelDB.create(tmp_path), asyncio.Event(), Event()
        disk.debt_gauge.on_debt = reported.set
        disk._worker.submit(unblocked.wait, lambda _: None)
        try:
            while disk.debt_gauge.debt[0] < 0.5:
                disk.write([(b"%d" % disk._buffer.bytes, bytes(100_000))])
                assert disk.backpressure is None
            await asyncio.wait_for(reported.wait(), 30)
            assert disk.debt_gauge.debt[1] == WRITE_QUEUE
        finally:
            unblocked.set()
        await disk.flush()
        assert disk.debt_gauge.debt == NO_DEBT
        await disk.close()

    asyncio.run(main())


def test_a_manual_compaction_waits_for_a_pending_flush(tmp_path: Path, monkeypatch) -> None:
    unflushed, was_pending = tmp_path / "000001.log", []
    unflushed.touch()
    (tmp_path / "000002.log").touch()
    monkeypatch.setattr(leveldb_reclaim, "sleep", lambda _: unflushed.unlink())
    db = SimpleNamespace(compact_range=lambda **_: was_pending.append(unflushed.exists()))

    unused = dict.fromkeys(["submit_buffer", "guarded", "can_create_files", "has_views"])
    leveldb_reclaim.Reclaimer(tmp_path, db, None, **unused).compact_range(b"a", b"b")

    assert was_pending == [False]
