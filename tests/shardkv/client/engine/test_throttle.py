"""Tests for what a client sends to a group that cannot keep up."""

import asyncio

import pytest

from shardkv import ShardKVError
from shardkv.client.engine.throttle import RETRY_TOKENS, WINDOW_MIN, Throttle
from shardkv.common.limits import REPORTED_DELAY_SECONDS
from shardkv.protocol.kv import decode_reply, encode_reply
from tests.support.clerks import with_clerk
from tests.support.fake_store import FakeStore

RATE = 200


@pytest.mark.parametrize("round_trip", [0.0, 0.2])
@pytest.mark.parametrize("load", [200, 2000])
def test_the_window_fills_the_link_and_keeps_the_reported_delay(round_trip, load):
    throttle = Throttle()
    for _ in range(10):
        latency = max(round_trip, load / RATE)
        throttle.on_success(load, latency, max(0.001, latency - round_trip))
        load = throttle.window

    assert load == pytest.approx(RATE * (round_trip + REPORTED_DELAY_SECONDS))


def test_the_window_is_lifted_when_the_node_reports_no_more_delay():
    throttle = Throttle()
    throttle.on_rejection(1, retry_at=5.0)
    assert (throttle.window, throttle.paused_until) == (WINDOW_MIN, 5.0)

    for _ in range(14):
        throttle.on_success(1, 0.01, 0.0)

    assert not throttle.is_active


def test_without_retry_tokens_only_one_frame_is_in_flight_until_one_succeeds():
    throttle = Throttle()
    for _ in range(3 * int(RETRY_TOKENS)):
        throttle.spend_retry_token()
    assert throttle.has_capacity

    throttle.in_flight = 1
    assert not throttle.has_capacity

    throttle.on_success(1, 0.01, 0.0)
    assert throttle.has_capacity


class SlowStore(FakeStore):
    """One shard that serves `RATE` operations per second in order, and reports their delay."""

    def __init__(self):
        super().__init__(gids=(1,), nshards=1)
        self._free_at = 0.0

    async def call(self, to, method, body, *, timeout):
        reply = decode_reply(await super().call(to, method, body, timeout=timeout))
        now = asyncio.get_running_loop().time()
        self._free_at = max(self._free_at, now) + len(reply.results) / RATE
        delay = self._free_at - now
        await asyncio.sleep(delay)
        return encode_reply(reply._replace(delay_ms=int(1000 * delay)))


@pytest.mark.long
@pytest.mark.parametrize("cancels", [False, True], ids=["timeout argument", "asyncio.timeout"])
def test_the_capacity_goes_to_callers_that_are_still_waiting(cancels):
    async def scenario(store, clerk):
        async def put(delay):
            await asyncio.sleep(delay)
            try:
                async with asyncio.timeout(0.5 if cancels else None):
                    await clerk.put("hot", "", timeout=None if cancels else 0.5)
            except ShardKVError, TimeoutError:
                return False
            return 4 <= delay < 6

        return sum(await asyncio.gather(*[put(n / (4 * RATE)) for n in range(7 * 4 * RATE)]))

    assert with_clerk(scenario, SlowStore()) >= 0.8 * 2 * RATE


def test_a_burst_that_barely_fits_in_its_timeout_succeeds():
    async def scenario(store, clerk):
        await asyncio.gather(*[clerk.append("hot", "x", timeout=5.3) for _ in range(5 * RATE)])
        return store.value(b"hot")

    assert with_clerk(scenario, SlowStore()) == b"x" * 5 * RATE
