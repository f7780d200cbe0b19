"""Tests for the keys under a lock's prefix that this client's locks have not written."""

import asyncio

import pytest

from shardkv import LockTimeout
from tests.support.both_clients import done, entered, on_both_clients
from tests.support.one_node import in_virtual_time, one_node


@pytest.mark.parametrize("wait", [0, 20])
@on_both_clients
async def test_an_ordinary_key_does_not_hold_the_lock(kv, wait):
    await done(kv.put("{door7}/lock/state", "open"))
    assert await done(kv.holder("door7")) is None
    async with entered(kv.lock("door7", wait=wait, value="me")):
        assert (await done(kv.holder("door7"))).value == b"me"


@in_virtual_time
async def test_an_ordinary_key_between_two_claims_neither_frees_nor_delays_the_lock():
    async def take_turn():
        async with node.kv.lock("door7"):
            pass

    async with one_node(1) as node:
        await node.kv.put("{door7}/lock/" + "0" * 32, "holder", ttl=600)
        await node.kv.put("{door7}/lock/state", "open")
        waiter = asyncio.ensure_future(take_turn())
        await asyncio.sleep(10)
        assert not waiter.done()
        await node.kv.delete("{door7}/lock/" + "0" * 32)
        await asyncio.wait_for(waiter, 1)


@on_both_clients
async def test_the_freely_named_claim_of_an_http_client_holds_the_lock(kv):
    await done(kv.put("{stock}/lock/me", "me", ttl=600))
    assert (await done(kv.holder("stock"))).value == b"me"
    for wait in (0, 0.01):
        with pytest.raises(LockTimeout):
            async with entered(kv.lock("stock", wait=wait)):
                pass
