"""Tests for idempotency keys: one write per idempotency key and data key within 24 hours.

The guarantee must also hold across shard migration.
"""

from random import Random
from typing import Any

import msgpack
import pytest

from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import DONE, Answer, Code
from shardkv.errors import BadCommand
from shardkv.group.statemachine.idempotency import EXPIRED_PER_AGE_STEP, RETENTION_MS
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import (
    AGE_STEP_MS_MAX,
    TOKEN_BYTES,
    AdvanceShardAge,
    Freeze,
    IdempotencyKey,
    Install,
    Mutation,
    Op,
)
from tests.support.stores import S0, Group, append, configures, ok, put, row


def named(command: Mutation, name: int | bytes) -> Mutation:
    token = name if isinstance(name, bytes) else name.to_bytes(TOKEN_BYTES, "big")
    return command._replace(idempotency_key=IdempotencyKey(token))


def pass_time(group: Group, ms: int) -> None:
    """Advance the shard's clock as a leader does, by at most an hour per command."""
    while ms:
        assert group.apply(AdvanceShardAge(S0, min(ms, AGE_STEP_MS_MAX))) == DONE
        ms -= min(ms, AGE_STEP_MS_MAX)


def names(group: Group) -> tuple[int, int]:
    """Return the shard's reported number of idempotency keys, and the number of their rows."""
    known = group.machine.idempotency_stats(group.rows, S0)
    assert known is not None
    return known.records, sum(key[:1] in (b"i", b"j") for key in group.copy(S0))


def serving(**limits: int) -> Group:
    group = Group(1, **limits)
    for command in configures((1, 1, 1, 1)):
        group.apply(command)
    return group


def test_idempotency_key_deduplicates_across_sessions_and_restart() -> None:
    """The retry comes from another clerk, with a different session and sequence, after a
    restart."""
    group = serving()
    first, second = group.open(), group.open()

    assert group.apply(named(append(first, 1, b"k", b"x"), 1)) == ok(1)
    group.restart()
    assert group.apply(named(append(second, 1, b"k", b"x"), 1)) == ok(1)
    assert group.apply(named(append(second, 1, b"k", b"x"), 1)) == ok(1)

    assert group.get(b"k") == row(b"x", 1)
    assert group.apply(named(append(second, 2, b"k", b"x"), 2)) == ok(2), "another idempotency key"
    assert group.apply(append(second, 3, b"k", b"x")) == ok(3), "no idempotency key"
    assert group.get(b"k") == row(b"xxx", 3)


def test_duplicate_in_the_same_entry_is_deduplicated() -> None:
    group = serving()
    first, second = group.open(), group.open()

    answers = group.entry(
        named(append(first, 1, b"k", b"x"), 1), named(append(second, 1, b"k", b"x"), 1)
    )

    assert answers == [ok(1), ok(1)]
    assert group.get(b"k") == row(b"x", 1)


def test_rejection_is_recorded_under_the_idempotency_key() -> None:
    group = serving()
    session = group.open()
    refused = Answer(Code.VERSION_MISMATCH, (0,))

    assert group.apply(named(put(session, 1, b"k", b"v", if_version=7), 1)) == refused
    for seq in range(2, 9):
        group.apply(put(session, seq, b"k", b"w"))

    again = named(put(session, 9, b"k", b"v", if_version=7), 1)
    assert group.apply(again) == refused, (
        "the retry must get the original rejection, even at version 7"
    )


def test_reusing_an_idempotency_key_for_another_request_is_rejected() -> None:
    group = serving()
    session = group.open()
    group.apply(named(put(session, 1, b"k", b"v"), 1))

    for seq, other in enumerate(
        (
            put(session, 2, b"k", b"w"),
            put(session, 3, b"k", b"v", if_version=0),
            append(session, 4, b"k", b"v"),
            Mutation(Op.DELETE, S0, session, 5, 1, b"k"),
        ),
        start=2,
    ):
        assert group.apply(named(other, 1)) == Answer(Code.IDEMPOTENCY_KEY_REUSED), seq
    assert group.get(b"k") == row(b"v", 1)


def test_idempotency_key_expires_and_is_deleted_after_a_day() -> None:
    group = serving()
    session = group.open()
    for name in range(100):
        group.apply(named(put(session, name + 1, b"k", b"v", floor=name + 1), name))
    assert names(group) == (100, 200)
    pass_time(group, RETENTION_MS - 1)
    late = named(append(session, 101, b"k", b"x", floor=101), 5)
    assert group.apply(late) == Answer(Code.IDEMPOTENCY_KEY_REUSED), (
        "the record expires a millisecond later"
    )
    assert names(group) == (100, 200)
    assert group.apply(AdvanceShardAge(S0, 1)) == DONE
    assert names(group) == (0, 0)
    free = named(append(session, 102, b"k", b"x", floor=102), 5)
    assert group.apply(free) == ok(101)
    group.restart()
    assert names(group) == (1, 2)


def test_expiry_spares_a_record_that_is_a_millisecond_younger() -> None:
    group = serving()
    session, other = group.open(), group.open()
    group.apply(named(append(session, 1, b"k", b"x"), 1))
    pass_time(group, 1)
    assert group.apply(named(append(session, 2, b"k", b"y"), 2)) == ok(2)

    pass_time(group, RETENTION_MS - 1)

    assert names(group) == (1, 2)
    assert group.apply(named(append(other, 1, b"k", b"y"), 2)) == ok(2)


def test_expired_idempotency_keys_are_ignored_and_deleted_in_batches() -> None:
    group = serving()
    session = group.open()
    count = EXPIRED_PER_AGE_STEP + 300
    for name in range(count):
        group.apply(named(put(session, name + 1, b"k", b"v", floor=name + 1), name))
    pass_time(group, RETENTION_MS)
    assert names(group) == (300, 600)
    assert group.machine.has_expired_records(group.rows, S0, RETENTION_MS)

    last = count - 1  # the newest record, which is expired but still stored
    again = named(append(session, count + 1, b"k", b"x", floor=count + 1), last)
    assert group.apply(again) == ok(count + 1)
    assert names(group) == (298, 596), "the write deletes two expired records and replaces its own"
    assert group.apply(again._replace(seq=count + 2)) == ok(count + 1), (
        "the key must be recorded again"
    )
    assert group.apply(AdvanceShardAge(S0, 0)) == DONE
    assert names(group) == (1, 2)
    assert not group.machine.has_expired_records(group.rows, S0, RETENTION_MS)


def test_expiry_scan_skips_already_deleted_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """LevelDB scans over tombstones, and a shard expires a hundred thousand records a day."""
    group = serving()
    session = group.open()
    for name in range(20):
        group.apply(named(put(session, name + 1, b"k", b"v", floor=name + 1), name))
    pass_time(group, RETENTION_MS)
    prefix = group.machine.shards[S0].prefix + b"j"
    begins: list[bytes] = []
    ranged = type(group.rows).range

    def watched(rows: Any, lo: bytes, hi: bytes, **how: Any) -> Any:
        begins.extend([lo] if lo.startswith(prefix) else [])
        return ranged(rows, lo, hi, **how)

    monkeypatch.setattr(type(group.rows), "range", watched)
    for name in range(20, 40):
        group.apply(named(put(session, name + 1, b"k", b"v", floor=name + 1), name))
    assert begins == [], "no record has expired since"
    pass_time(group, AGE_STEP_MS_MAX)
    assert len(begins) == 1 and begins[0] > prefix + bytes(8)
    group.restart()
    pass_time(group, AGE_STEP_MS_MAX)
    assert begins[-1] == prefix, "after a restart, the scan starts from the beginning"


def test_full_idempotency_table_rejects_only_new_keys() -> None:
    """Known keys are still answered. A rejected request succeeds once there is capacity."""
    group = serving(idempotency_keys_max=3)
    session, other = group.open(), group.open()
    for name in range(3):
        assert group.apply(named(append(session, name + 1, b"k", b"x"), name)) == ok(name + 1)
    full = Answer(Code.TOO_MANY_IDEMPOTENCY_KEYS, (3,))
    before = group.copy(S0)

    fourth = named(append(session, 4, b"k", b"x"), 4)
    assert group.apply(fourth) == full
    assert group.copy(S0) == before
    assert group.apply(named(append(other, 1, b"k", b"x"), 0)) == ok(1), "a known idempotency key"
    assert group.apply(append(other, 2, b"k", b"y")) == ok(4), "no idempotency key"
    pass_time(group, RETENTION_MS)
    assert group.apply(fourth) == ok(5), "the session must not record the rejection"
    assert group.get(b"k") == row(b"xxxyx", 5)


def test_pass_time_is_rejected_for_an_unserved_shard() -> None:
    group = serving()
    other = Group(2)
    for command in configures((1, 1, 1, 1)):
        other.apply(command)

    assert other.apply(AdvanceShardAge(S0, 5)).code is Code.WRONG_GROUP
    assert other.machine.idempotency_stats(other.rows, S0) is None
    assert group.apply(AdvanceShardAge(ShardId(99), 5)).code is Code.BAD_COMMAND


def test_idempotency_keys_migrate_with_their_shard() -> None:
    """The destination deduplicates the source's keys, including one used during the transfer."""
    source, target = serving(), Group(2)
    for command in configures((1, 1, 1, 1), (2, 1, 1, 1)):
        target.apply(command)
    session = source.open()
    assert source.apply(named(append(session, 1, b"k", b"x"), 1)) == ok(1)
    source.apply(configures((1, 1, 1, 1), (2, 1, 1, 1))[1])
    pass_time(source, 1000)
    assert source.apply(named(append(session, 2, b"k", b"y"), 2)) == ok(2), (
        "a write during the transfer"
    )
    _move(source, target)
    assert target.machine.idempotency_stats(target.rows, S0) == (1000, 2), (
        "the shard's clock must be preserved"
    )

    other = target.open()
    assert target.apply(named(append(other, 1, b"k", b"x"), 1)) == ok(1)
    assert target.apply(named(append(other, 2, b"k", b"y"), 2)) == ok(2)
    assert target.get(b"k") == row(b"xy", 2)
    assert source.apply(named(append(session, 3, b"k", b"x"), 3)).code is Code.WRONG_GROUP


def _move(source: Group, target: Group) -> None:
    """Finish a migration: transfer the rows and later changes, freeze, and install."""
    number, transfer_id = ConfigNumber(2), source.machine.record(S0).transfer_id
    cursor = b""
    assert source.apply(Freeze(S0, number, transfer_id)) == DONE
    while True:
        pulled = source.pulled(S0, 2, cursor)
        if pulled.chunk is None:
            break
        assert target.apply(pulled.chunk) == DONE
        cursor = pulled.chunk.next_cursor
    assert pulled.end is not None
    assert target.apply(Install(S0, number, transfer_id, pulled.end)) == DONE


@pytest.mark.parametrize(
    "idempotency_key", [[b"short"], [bytes(17)], [bytes(16), 1], "name", [], [1], bytes(16)]
)
def test_malformed_idempotency_key_is_a_bad_command(idempotency_key: object) -> None:
    good = msgpack.unpackb(encode(named(put(1, 1, b"k", b"v"), 1)))

    with pytest.raises(BadCommand):
        decode(msgpack.packb([*good[:-1], idempotency_key]))


def test_idempotent_command_round_trips_and_keeps_its_digest() -> None:
    rng = Random(7)
    plain = put(3, 4, b"k", b"v", if_version=2)
    command = named(plain, rng.randbytes(TOKEN_BYTES))

    assert decode(encode(command)) == command
    assert decode(encode(plain)) == plain
    assert len(encode(plain)) < len(encode(command)) - TOKEN_BYTES
    assert plain.digest == command.digest
