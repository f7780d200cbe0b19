"""Range transactions under `shardkv_sim`, and its report of unchecked reads."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

import shardkv
from tests.support.processes import environment

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
UNCHECKED = """\
import asyncio
import shardkv

def test_seats(shardkv_sim):
    def blocking(kv):
        seats = kv.view("seat/")
        def book(t):
            t.list("other/")
            with shardkv.unchecked_reads():
                kv.get("price")
            if len(seats) < 1:
                seats.within(t)["ada"] = ""
        kv.transact(book, timeout=200)

    async def concurrent(kv):
        async def book(t):
            await asyncio.gather(t["price"], t.list("other/"))
            await asyncio.gather(kv.get("a"), kv.get("b"))
            if not [row async for row in kv.list("seat/")] and not await kv.count("seat/"):
                t["seat/bob"] = ""
        await kv.transact(book, timeout=200)

    shardkv_sim.run(blocking, concurrent)
    assert shardkv_sim.kv.count("seat/") == 1
"""


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_failure_names_the_unchecked_reads(tmp_path):
    (tmp_path / "test_seats.py").write_text(UNCHECKED)
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:schemathesis"]
    output = subprocess.run(
        command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=False
    ).stdout

    assert "assert 2 == 1" in output
    sites = output.partition("Unchecked reads in transaction functions: ")[2].splitlines()[0]
    assert set(sites.split(", ")) == {f"test_seats.py:{line}" for line in (11, 18, 19)}
    assert "t.list(...)" in output
