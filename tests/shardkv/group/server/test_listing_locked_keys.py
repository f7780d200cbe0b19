"""Tests for listing keys that are locked by prepared transactions."""

from random import Random

import pytest

from shardctrler.types import ShardId
from shardkv.common.types import LOCKED, Code, SessionId
from shardkv.protocol.commands import (
    BatchWrite,
    Finish,
    Op,
    Prepare,
    RaiseFeatureLevel,
    TransactionId,
)
from shardkv.protocol.list_pages import ShardPage
from tests.support.listing_replies import list_reply
from tests.support.stores import S0, S1, S2, S3, A, Group, configures, put

KEYS = [b"k%02d" % number for number in range(24)]


@pytest.mark.parametrize("seed", range(30))
def test_page_ends_before_the_first_write_locked_key(seed: int) -> None:
    rng = Random(seed)
    group = Group(A)
    group.apply(configures([A] * 4)[0])
    group.apply(RaiseFeatureLevel(3))
    sessions = {shard: group.open(shard) for shard in (S0, S1, S2)}
    held: dict[ShardId, list[bytes]] = {shard: [] for shard in sessions}
    for seq, key in enumerate(KEYS, 1):
        shard = rng.choice(list(sessions))
        held[shard].append(key)
        group.apply(put(sessions[shard], seq, key, b"before", shard=shard, floor=seq))
    locked: dict[bytes, TransactionId] = {}
    for number, key in enumerate(rng.sample(KEYS, rng.randint(0, 3)), 1):
        shard = next(shard for shard, keys in held.items() if key in keys)
        id_ = locked[key] = TransactionId(S3, SessionId(1), number)
        write = BatchWrite(Op.PUT, key, b"after")
        at = (shard, sessions[shard], 100 + number, 99)
        assert group.apply(Prepare(*at, id_, number, (), (write,))).code is Code.OK

    after: dict[ShardId, bytes | None] = dict.fromkeys(sessions)
    listed: dict[ShardId, list[bytes]] = {shard: [] for shard in sessions}
    while after:
        cursors = {"shards": tuple(after), "cursors": tuple(after.values())}
        reply = list_reply(group, **cursors, rows_max=rng.choice((1, 4, 1000)))
        keys = list(reply.keys)
        assert keys == sorted(keys)
        assert not locked.keys() & set(keys), "the value of a locked key is still undecided"
        for shard, part in zip(list(after), reply.parts, strict=True):
            before = after[shard] or b""
            if part == LOCKED:
                first = next(key for key in held[shard] if key > before)
                # The client pauses, and the transaction ends.
                group.apply(Finish(shard, locked.pop(first), rng.random() < 0.5))
                continue
            assert isinstance(part, ShardPage)
            covered = [key for key in held[shard] if key > before]
            if part.more:
                covered = [key for key in covered if key <= keys[-1]]
                after[shard] = max(keys[-1], before)
            else:
                del after[shard]
            assert [key for key in keys if key in held[shard]] == covered
            listed[shard] += covered
    assert listed == held
