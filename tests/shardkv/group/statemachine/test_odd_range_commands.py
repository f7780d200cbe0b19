"""Applies range checks and reservations that no client would send. None may stop a replica."""

from collections import Counter
from random import Random

import pytest

from shardctrler.types import ShardId
from shardkv.common.limits import KEY_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.common.types import Code
from shardkv.protocol.commands import (
    TICKET_FORMAT,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Finish,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    RangeState,
    Reserve,
    ReservedRange,
    TransactionId,
)
from shardkv.protocol.files import HIDDEN, HIDDEN_END
from shardkv.protocol.range_checks import KEYS_END
from tests.support.stores import S0, S2, A, B, Group, History, configure, put

pytestmark = pytest.mark.long

KEYS = [b"a", b"a/1", b"b", b"\0", b"\xff", b"\xff" * KEY_BYTES_MAX, HIDDEN, HIDDEN + b"x"]
BOUNDS = [b"", *KEYS, HIDDEN[:-1], HIDDEN_END, KEYS_END]
SHARDS = [*map(ShardId, (0, 0, 0, 0, 0, 1, 2, 9))]  # 2 is in another group, and 9 does not exist.
COUNTS = [0] * 12 + [1, 2, RANGE_KEYS_MAX, RANGE_KEYS_MAX + 1, 2**63]
SEEDS = 4


def bounds(rng):
    return ReservedRange(rng.choice(BOUNDS), rng.choice(BOUNDS), rng.choice([None, *BOUNDS]))


def check(rng):
    if rng.random() < 0.2:
        return Check(CheckKind.VERSION, rng.choice(KEYS), rng.choice([0, None]))
    prefix, start, end = bounds(rng)
    digest = rng.choice([b""] * 8 + [b"x", bytes(16)])
    return Check(CheckKind.RANGE, prefix, RangeState(start, end, rng.choice(COUNTS), digest))


def part(rng, shard):
    checks = [check(rng) for _ in range(rng.randrange(3))]
    writes = [
        BatchWrite(rng.choice([Op.PUT, Op.DELETE]), rng.choice(KEYS), b"")
        for _ in range(rng.randrange(3))
    ]
    return Participant(shard, tuple(checks + checks[: rng.randrange(2)]), tuple(writes))


def command(rng, session, seq):
    shard, ticket = rng.choice(SHARDS), rng.choice([1, 2, 2**63])
    id_ = TransactionId(S2, session, rng.randrange(1, 4))
    numbers = session, seq, seq
    match rng.randrange(5):
        case 0:
            ranges = tuple([bounds(rng) for _ in range(rng.randrange(3))])
            return Reserve(shard, ticket, rng.choice([0, 1000, 2**63]), rng.random() < 0.5, ranges)
        case 1:
            others = sorted({*rng.sample(SHARDS, rng.randrange(3))} - {shard})
            parts = tuple([part(rng, each) for each in (shard, *others)])
            return Commit(shard, *numbers, parts, ticket=ticket)
        case 2:
            _, checks, writes = part(rng, shard)
            return Prepare(shard, *numbers, id_, 1, checks, writes, rng.random() < 0.7, ticket)
        case 3:
            return Finish(shard, id_, rng.random() < 0.5)
        case _:
            return put(session, seq, rng.choice(KEYS), b"v", floor=seq)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_command_gets_a_result_and_a_restart_restores_its_locks(seed):
    rng, group = Random(seed), Group(A)
    group.apply(configure(History().then(A, A, B, B)))
    group.apply(RaiseFeatureLevel(TICKET_FORMAT))
    session = group.open(S0)
    codes = Counter()

    for seq in range(1, 3000, 3):
        commands = [command(rng, session, seq + at) for at in range(3)]
        answers = group.entry(*commands)
        codes.update(zip(map(type, commands), [answer.code for answer in answers], strict=True))
        if rng.random() < 0.1:
            locks = sorted(group.machine.shards[S0].txns.range_locks)
            group.restart()
            assert sorted(group.machine.shards[S0].txns.range_locks) == locks

    for kind in (Commit, Prepare):
        assert all(codes[kind, code] for code in (Code.OK, Code.CHECK_FAILED, Code.BAD_COMMAND))
    assert codes[Reserve, Code.OK] and codes[Reserve, Code.BAD_COMMAND]
