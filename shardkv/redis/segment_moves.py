"""Rewriting a large collection under its new name when a commit stores its head at another key.

**Invariant: a gateway commits no head whose segments have another key's name.** A segment has the
permissions of the name in its key, so they would stay readable to users of the old name, and be
unusable to users of the new one. Version 0.9.0 left such heads, which their next write moves.

The elements are streamed into new trees, so neither the size of a transaction nor the gateway's
memory limits the collection, and no deleted element reaches the new name. The new segments are
staged under a new home, as in `segment_staging.py`. The commit switches the head and deletes the
old home, and its version checks fail if the collection has changed since the run read its head.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence

from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import Delete, Put
from shardkv.protocol.redis_segments import (
    is_misplaced_head,
    new_home,
    parse_segment_key,
    segment_key,
)
from shardkv.redis.data.rows import SegmentMissing
from shardkv.redis.data.segments import decode_segment
from shardkv.redis.data.structures import Value
from shardkv.redis.data.tree import Branch, Leaf, Node, Tree
from shardkv.redis.data.tree_flush import TreeBuilder
from shardkv.redis.data.values import decode_value, encode_head
from shardkv.redis.segment_gc import READ_AT_ONCE
from shardkv.redis.segment_staging import write_segments
from shardkv.redis.store_client import (
    RetryPolicy,
    StoreClient,
    allow_collection,
    internals_of,
    to_bytes,
)


class Move:
    """The move of one collection's segments to a home under the key of `head`.

    Attributes:
        old_segments: The stored segments that were copied, which are garbage after the commit.
    """

    def __init__(self, kv: StoreClient, head: Put, value: Value, retry_policy: RetryPolicy) -> None:
        self._kv, self._head, self._value, self._retry_policy = kv, head, value, retry_policy
        self.old_home = value.home
        self.new_home = new_home(value.owner, internals_of(kv).rng)
        self.old_segments: list[bytes] = []
        self._unwritten: dict[bytes, bytes] = {}

    async def stage(self, writes: Sequence[TxnWrite]) -> tuple[Version, list[TxnWrite]]:
        """Write the new segments, and return the commit's additional check and its new writes.

        Raises:
            SegmentMissing: The collection has changed or is damaged.
        """
        value, policy = self._value, self._retry_policy
        owner = allow_collection(value.owner)
        version = await self._kv.put(self.new_home, owner, timeout=policy.remaining)
        others = [write for write in writes if _home_of(write) != self.old_home]
        unstored = {write.key: write.value for write in writes if isinstance(write, Put)}
        for tree in value.trees:
            builder = TreeBuilder(self._add_segment, tree.is_hashed)
            async for leaves in self._leaves(tree, tree.root, unstored):
                with policy.uncounted():
                    builder.extend(leaves)
                await self._write_segments()
            tree.root = builder.finish()
        await self._write_segments()
        value.home = self.new_home
        head = self._head._replace(value=encode_head(value))
        return Version(self.new_home, version), [
            *[head if write is self._head else write for write in others],
            Delete(self.old_home),
        ]

    async def _leaves(
        self, tree: Tree, node: Node, unstored: Mapping[bytes | str, object]
    ) -> AsyncIterator[Sequence[Leaf]]:
        """Yield a node's leaves in order, a few at a time, with their pending changes applied."""
        if isinstance(node, Leaf):
            yield [node]
            return
        for at in range(0, len(node.children), READ_AT_ONCE):
            children = [child.copy() for child in node.children[at : at + READ_AT_ONCE]]
            names = [segment_key(self.old_home, c.number) for c in children if c.number is not None]
            with self._retry_policy.uncounted():
                stored = await asyncio.gather(
                    *[self._read(name, node.height - 1, unstored) for name in names]
                )
                tree.load = lambda numbers, height: stored  # noqa: B023 - it is called at once
                nodes = tree.open(children, node.height - 1)
            if node.height == 1:
                yield [leaf for leaf in nodes if isinstance(leaf, Leaf)]
            for branch in [each for each in nodes if isinstance(each, Branch)]:
                async for leaves in self._leaves(tree, branch, unstored):
                    yield leaves

    async def _read(self, name: bytes, height: int, unstored: Mapping[bytes | str, object]) -> Node:
        data = unstored.get(name)
        if not isinstance(data, bytes):
            data, _ = await internals_of(self._kv).read_row(name, self._retry_policy.remaining)
            self.old_segments.append(name)
        node = decode_segment(data)
        if node is None or node.height != height:
            raise SegmentMissing(self.old_home)
        return node

    def _add_segment(self, data: bytes) -> int:
        number = internals_of(self._kv).rng.getrandbits(63)
        self._unwritten[segment_key(self.new_home, number)] = data
        return number

    async def _write_segments(self) -> None:
        segments, self._unwritten = self._unwritten, {}
        await write_segments(self._kv, segments, self._retry_policy)


def plan_moves(
    kv: StoreClient, writes: Sequence[TxnWrite], retry_policy: RetryPolicy
) -> list[Move]:
    """Return a move for each head among these writes whose home has another key's name."""
    heads = [write for write in writes if isinstance(write, Put)]
    return [
        Move(kv, head, decode_value(head.value), retry_policy)
        for head in heads
        if isinstance(head.value, bytes)
        and is_misplaced_head(to_bytes(head.key, "key"), head.value)
    ]


def _home_of(write: TxnWrite) -> bytes | None:
    found = parse_segment_key(to_bytes(write.key, "key"))
    return None if found is None else found[0]
