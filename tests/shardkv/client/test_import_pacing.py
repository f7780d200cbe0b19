"""Tests for the pauses of an import, in virtual time."""

import asyncio

import pytest

from labrpc.sim.loop import run
from shardkv.transfer.formats.rows import Record
from shardkv.transfer.import_export import BATCH_ROWS, Importer
from shardkv.transfer.import_pacing import BATCHES_REMEMBERED, PAUSE_SECONDS_MAX

USUAL = 0.02


def pauses(durations, value_sizes=None):
    """Import a batch for each duration, and return the time between each batch and the next."""
    starts, ends = [], []

    class Writer:
        async def put_all(self, records):
            loop = asyncio.get_running_loop()
            starts.append(loop.time())
            await asyncio.sleep(durations[len(ends)])
            ends.append(loop.time())
            return []

    async def main():
        for size in value_sizes or [1] * len(durations):
            await importer.write([Record(0, b"%d" % n, bytes(size)) for n in range(BATCH_ROWS)])

    importer = Importer(None, Writer())
    run(main())
    return [start - end for start, end in zip(starts[1:], ends, strict=False)]


@pytest.fixture(autouse=True)
def _read_without_threads(monkeypatch):
    async def call(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", call)


@pytest.mark.parametrize("seconds", [0.001, USUAL, 2.0])
def test_a_steady_import_never_pauses(seconds):
    assert max(pauses([seconds, 1.4 * seconds] * 10)) < 1e-6


def test_an_import_yields_most_of_the_time_during_a_stall():
    waits = pauses([USUAL] * 30 + [10 * USUAL] * 10 + [USUAL] * 5)
    assert min(waits[30:40]) > 2 * 10 * USUAL
    assert max(waits[:30] + waits[40:]) < 1e-6


def test_a_failover_costs_one_short_pause():
    assert sum(pauses([USUAL] * 5 + [9.0] + [USUAL] * 5)) == pytest.approx(PAUSE_SECONDS_MAX)


@pytest.mark.long
def test_a_lasting_slowdown_becomes_the_usual_pace():
    waits = pauses([USUAL] * BATCHES_REMEMBERED + [5 * USUAL] * BATCHES_REMEMBERED)
    assert waits[BATCHES_REMEMBERED] > 0
    assert max(waits[BATCHES_REMEMBERED * 3 // 2 :]) < 1e-6


def test_larger_values_are_not_mistaken_for_a_stall():
    assert max(pauses([USUAL] * 5 + [5 * USUAL] * 2, [1] * 5 + [4096] * 2)) < 1e-6
