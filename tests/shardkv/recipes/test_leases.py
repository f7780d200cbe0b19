"""Tests for leases: batched renewal, lost keys and behavior during outages."""

import asyncio
from collections.abc import Mapping, Sequence
from itertools import product
from random import Random

import pytest

from labrpc.sim.loop import run
from shardctrler.types import ShardId
from shardkv.common.types import KeyVersion
from shardkv.errors import Unavailable
from shardkv.recipes import leases
from shardkv.recipes.leases import HeldKeys, Lease
from tests.support.both_clients import done, entered, on_both_clients
from tests.support.recipe_store import Keys

TTL = 20.0


def test_key_is_lost_only_if_lease_has_not_rewritten_it() -> None:
    """A renewal of version 5 has reported that the key is missing at that version."""
    for now, writing in product((None, 4, 5, 6), (0, 1, 2)):
        held = HeldKeys()
        held.record_write(b"other", KeyVersion(1), 0.0)
        if now is not None:
            held.record_write(b"a", KeyVersion(now), 0.0)
        for _ in range(writing + 1):
            held.begin_write(b"a")
        held.end_write(b"a")

        lost = held.remove_lost({b"a": KeyVersion(5), b"other": KeyVersion(1)}, [b"a"])

        assert lost == ([b"a"] if now == 5 and not writing else []), (now, writing)
        assert set(held.versions) == {b"other"} | ({b"a"} if now and not lost else set())


def test_lease_tracks_highest_version_of_concurrent_writes() -> None:
    held = HeldKeys()
    for version in (3, 7, 5):
        held.record_write(b"a", KeyVersion(version), 0.0)

    assert held.versions == {b"a": 7}


class Clerk(Keys):
    """A store with three shards, some of which may be unresponsive."""

    def __init__(self) -> None:
        super().__init__(Random(1), failure_rate=0.0)
        self.silent: set[int] = set()
        self.most = 0
        self.clock = self.loop.time

    def shard_of(self, key: bytes) -> ShardId:
        return ShardId(key[-1] % 3)

    async def renew_ttls(self, keys: Mapping[bytes, KeyVersion], timeout: float) -> Sequence[bytes]:
        (shard,) = {self.shard_of(key) for key in keys}
        self.most = max(self.most, len(keys))
        until = self.loop.time() + timeout
        while shard in self.silent:
            if self.loop.time() >= until:
                raise Unavailable("nobody answers")
            await asyncio.sleep(0.1)
        return await self.set_ttls(keys, None)

    def there(self) -> set[bytes]:
        return {key for key in list(self.ttls) if self.now(key).version}


def test_keys_live_through_outages_shorter_than_their_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    """An outage of one shard must not affect the keys of the others, however often it recurs."""
    monkeypatch.setattr(leases, "RENEW_KEYS_MAX", 2)
    keys = {b"key %d" % number for number in range(17)}

    async def main() -> None:
        clerk = Clerk()
        lease = Lease(clerk, TTL)  # type: ignore[arg-type]
        async with lease:
            for key in keys:
                await lease.put(key, b"here")
            for turn in range(20):
                clerk.silent = {turn % 3}
                await asyncio.sleep(0.6 * TTL)
                clerk.silent = set()
                await asyncio.sleep(0.1 * TTL)
                assert clerk.there() == keys and not lease.lost.is_set()
            assert clerk.most == 2

            clerk.silent = {1}
            await asyncio.sleep(3 * TTL)
            assert clerk.there() == {key for key in keys if clerk._internals.shard_of(key) != 1}
            clerk.silent = set()
            await asyncio.sleep(TTL)
            assert lease.lost.is_set()
            lease.lost.clear()
            clerk.write(b"key 0", b"another's")
            await asyncio.sleep(TTL)
            assert lease.lost.is_set()
        assert clerk.there() == {b"key 0"}

    run(main(), seed=1)


@pytest.mark.parametrize("began", range(10))
def test_loss_is_reported_before_a_key_of_a_cut_off_client_expires(began: int) -> None:
    """It is reported again if the program clears the event, until the key is rewritten."""

    async def main() -> None:
        clerk = Clerk()
        async with Lease(clerk, TTL) as lease:  # type: ignore[arg-type]
            await lease.put(b"0", b"cut off")
            await lease.put(b"1", b"renewed")
            await asyncio.sleep(began)
            clerk.silent = {0}
            async with asyncio.timeout(TTL):
                await lease.lost.wait()
            assert clerk.there() == {b"0", b"1"}

            lease.lost.clear()
            await asyncio.sleep(2)
            assert lease.lost.is_set()

            clerk.silent = set()
            await lease.put(b"0", b"back")
            lease.lost.clear()
            await asyncio.sleep(3 * TTL)
            assert clerk.there() == {b"0", b"1"} and not lease.lost.is_set()

    run(main(), seed=1)


@on_both_clients
async def test_delete_spares_the_value_of_a_successor(kv):
    async with entered(kv.lease()) as lease:
        await done(lease.put("own", "me"))
        await done(lease.put("primary", "me"))
        await done(kv.put("primary", "successor"))
        for key in ("own", "primary", "primary"):  # The lease no longer holds the last one.
            await done(lease.delete(key))
        assert await done(kv.get_many(["own", "primary"])) == {"own": None, "primary": b"successor"}


def test_continuously_rewritten_key_is_not_reported_lost() -> None:
    async def main() -> None:
        clerk = Clerk()
        async with Lease(clerk, TTL) as lease:  # type: ignore[arg-type]
            until = clerk.loop.time() + 10 * TTL
            while clerk.loop.time() < until:
                await asyncio.gather(lease.put(b"a", b"1"), lease.put(b"a", b"2"))
                await lease.put(b"b", b"1")
                await lease.delete(b"b")
            assert not lease.lost.is_set()
        assert clerk.there() == set()

    run(main(), seed=1)
