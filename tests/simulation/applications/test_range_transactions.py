"""Range transactions under `shardkv_sim`."""

import asyncio
from contextlib import suppress

import pytest

import shardkv

pytestmark = pytest.mark.long

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)


@pytest.mark.shardkv_sim(seeds=8, cluster=True)
def test_checked_listings_never_overbook(shardkv_sim):
    def blocking(kv):
        seats = kv.view("seat/")

        def book(t):
            if len(taken := seats.within(t).scan()) < 3:
                seats.within(t)[f"ada{len(taken)}"] = ""

        for _ in range(3):
            with suppress(*TRANSIENT):
                kv.transact(book)

    async def concurrent(kv):
        async def book(t):
            if len(taken := await t.list("seat/")) < 3:
                await asyncio.sleep(0.01)
                t[f"seat/bob{len(taken)}"] = '""'

        for _ in range(3):
            with suppress(*TRANSIENT):
                await kv.transact(book)

    shardkv_sim.run(blocking, blocking, concurrent, concurrent)
    shardkv_sim.run(blocking, concurrent)
    numbers = sorted(key[-1:] for key in shardkv_sim.kv.snapshot(prefix="seat/"))
    assert numbers and numbers == [b"0", b"1", b"2"][: len(numbers)]
