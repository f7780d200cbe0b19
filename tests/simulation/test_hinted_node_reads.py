"""Tests that a node reads its own last write to a key, whether or not it has or reaches a replica.

The tests call the node's queue, because a client would hide a wrong result with its own cache.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from itertools import product

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardkv.errors import Unavailable
from shardkv.node.hinted_handoff import view
from shardkv.protocol.hinted_handoff import HintedStatus
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

Values = Mapping[bytes, bytes | None]
TIMEOUT_SECONDS = 1.0


class Node:
    """The node n1, which accepts hinted writes."""

    def __init__(self, cluster: SimCluster) -> None:
        queue = cluster.nodes["n1"].hint_queue
        assert queue is not None
        self._queue, self._network = queue, cluster.network

    def isolate(self) -> None:
        self._network.isolate(Address("n1"), [Address("n2"), Address("n3")])

    async def reconnect(self) -> None:
        """End the partition, and wait until the hinted writes are delivered."""
        self._network.heal()
        async with asyncio.timeout(20):
            while self._queue.status().keys:  # noqa: ASYNC110 - there is no event for this
                await asyncio.sleep(0.01)

    async def write(self, values: Values, status: HintedStatus = HintedStatus.DONE) -> None:
        writes = (self._queue.write(key, value, TIMEOUT_SECONDS) for key, value in values.items())
        assert {reply.status for reply in await asyncio.gather(*writes)} == {status}

    async def read(self, *keys: bytes) -> Values:
        replies = await asyncio.gather(*(self._queue.read(key, TIMEOUT_SECONDS) for key in keys))
        return {key: reply.value for key, reply in zip(keys, replies, strict=True)}


def run_scenario(
    scenario: Callable[[Node, AsyncStore], Awaitable[None]], *, has_replica: bool
) -> None:
    async def main() -> None:
        placement = {GroupId(0): ["n2"], GroupId(1): ["n2", "n3", "n1"] if has_replica else ["n2"]}
        cluster = SimCluster(
            RngStreams("reads"), nodes=3, groups=1, placement=placement, nshards=1, keeps=("k/",)
        )
        await cluster.start()
        clerk, _ = await cluster.join_all()
        await asyncio.sleep(1)
        await scenario(Node(cluster), clerk)

    run(main())


@pytest.mark.parametrize("has_replica", [False, True])
def test_reads_after_every_sequence_of_puts_and_deletes(has_replica: bool) -> None:
    histories = list(product((b"1", b"", None), (b"2", None), (b"3", b"", None)))
    keys = [b"k/%d" % number for number in range(len(histories))]
    applied, first_hint, last_hint = (
        dict(zip(keys, values, strict=True)) for values in zip(*histories, strict=True)
    )

    async def scenario(node: Node, other_client: AsyncStore) -> None:
        await other_client.put_many(dict.fromkeys(keys, "0"))
        await node.write(applied)
        node.isolate()
        assert await node.read(*keys) == applied

        for hinted in (first_hint, last_hint):
            await node.write(hinted, HintedStatus.HINTED)
            assert await node.read(*keys) == hinted

        await node.reconnect()
        node.isolate()
        assert await node.read(*keys) == last_hint

        await node.reconnect()
        await other_client.put_many(dict.fromkeys(keys[::2], "4"))
        await other_client.delete_many(keys[1::2])
        await asyncio.sleep(1)
        assert await node.read(*keys) == dict.fromkeys(keys) | dict.fromkeys(keys[::2], b"4")

    run_scenario(scenario, has_replica=has_replica)


def test_a_full_cache_evicts_the_least_recently_written_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(view, "RECENT_BYTES_MAX", 3 * view.size_of(b"k/a", 1))
    double = bytes(1 + view.size_of(b"k/d", 1))

    async def scenario(node: Node, _: AsyncStore) -> None:
        for key in (b"k/a", b"k/b", b"k/c", b"k/a"):
            await node.write({key: b"v"})
        await node.write({b"k/d": double})
        node.isolate()

        assert await node.read(b"k/a", b"k/d") == {b"k/a": b"v", b"k/d": double}
        for key in (b"k/b", b"k/c", b"k/never-written"):
            with pytest.raises(Unavailable):
                await node.read(key)

    run_scenario(scenario, has_replica=False)
