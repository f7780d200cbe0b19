"""Tests for the state machine's queries about key ranges, locks and unfinished transactions."""

from itertools import product

import pytest

from shardkv.common.types import Answer, Code
from shardkv.group.server.admission.proposal_filter import ProposalFilter
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, generation_prefix, parse_prefix
from shardkv.group.statemachine.shard import is_garbage
from shardkv.protocol import commands as c
from tests.support.memory_rows import MemoryRows
from tests.support.one_node import in_virtual_time
from tests.support.shard_states import (
    PREPARED,
    apply_all,
    group_with_shard,
    puts,
    sole_owner,
    timed,
)
from tests.support.stores import S0, S1, S2, S3, put

KEYS = (b"a", b"a\0", b"ab", b"a\xff", b"b", b"\xff")
PREFIXES = (b"", b"a", b"ab", b"b", b"c", b"\xff")


def listed(keys, prefix, cursor):
    return [key for key in keys if key.startswith(prefix) and key > (cursor or b"")]


def test_spans_hold_the_keys_with_the_prefix_after_each_shards_cursor():
    group, _ = sole_owner()
    apply_all(group, *(c.Batch(shard, 1, 1, 1, puts(*KEYS)) for shard in (S1, S2)))

    for prefix, *cursors in product(PREFIXES, (None, *KEYS), (None, *KEYS)):
        spans = group.machine.spans([S2, S1], cursors, prefix)
        for shard, cursor, (lo, hi) in zip((S2, S1), cursors, spans, strict=True):
            first, end = group.machine.row_range(shard)
            assert first <= lo <= hi <= end, (prefix, cursors)
            keys = [key[DATA_KEY_BYTES:] for key, _ in group.rows.range(lo, hi)]
            assert keys == listed(KEYS, prefix, cursor), (prefix, cursors)


def test_a_shard_without_a_cursor_is_not_silently_left_out():
    group, _ = sole_owner()

    with pytest.raises(ValueError, match="shorter"):
        group.machine.spans([S1, S2], [None], b"")


def test_a_listing_finds_the_first_locked_key_of_all_its_spans():
    group, _ = sole_owner()
    locked = {S2: KEYS[::2], S0: (), S1: KEYS[1::2]}
    for shard in (S1, S2):
        apply_all(group, c.Prepare(shard, 1, 1, 1, PREPARED, 1, (), puts(*locked[shard])))
        assert group.machine.locked_keys(shard) == locked[shard]

    for prefix, cursor, reverse in product(PREFIXES, (None, *KEYS), (False, True)):
        spans = group.machine.spans(list(locked), [cursor] * 3, prefix)
        expected = [
            (key, position)
            for position, keys in enumerate(locked.values())
            for key in listed(keys, prefix, cursor)
        ]
        expected.sort(reverse=reverse)
        found = group.machine.first_locked(list(locked), spans, reverse=reverse)
        assert found == next(iter(expected), None), (prefix, cursor, reverse)


def test_the_leader_sees_every_unfinished_transaction_of_every_shard():
    group, _ = sole_owner()
    parts, records = [], []
    for shard, seq in product((S1, S2), (5, 6)):
        id_, is_piece = c.TransactionId(S3, 1, seq), seq == 6
        commit = c.Commit(shard, 1, seq + 2, 1, (c.Participant(shard, (), puts(b"k")),), (S3,))
        prepare = c.Prepare(shard, 1, seq, 1, id_, 4, (), puts(b"%d" % seq), is_piece)
        apply_all(group, prepare, commit)
        assert group.machine.is_large(shard, id_) == is_piece
        parts.append((shard, id_, 4))
        records.append((commit.id, (S3,)))

    assert list(group.machine.prepared_parts()) == parts
    assert list(group.machine.commit_records()) == records


def test_only_the_commit_of_a_part_with_a_ttl_needs_the_time_from_level_4_on():
    without_ttl = c.TransactionId(S3, 1, 2)
    for level in (3, 4, 5):
        group, _ = sole_owner(level)
        apply_all(
            group,
            timed(c.Prepare(S1, 1, 1, 1, PREPARED, 1, (), puts(b"a", ttl_ms=5000))),
            c.Prepare(S1, 1, 2, 1, without_ttl, 1, (), puts(b"b")),
        )
        for fields in product((S0, S1, 4), (PREPARED, without_ttl), (False, True)):
            expected = level >= 4 and fields == (S1, PREPARED, True)
            assert group.machine.starts_ttls(c.Finish(*fields)) == expected, (level, fields)


def test_a_write_to_a_locked_key_is_admitted_only_if_its_client_holds_locks():
    group, _ = sole_owner()
    check = c.Check(c.CheckKind.VERSION, b"read", 0)
    apply_all(group, c.Prepare(S1, 1, 1, 1, PREPARED, 1, (check,), puts(b"written")))

    for key in (b"read", b"written", b"free"):
        parts = c.Participant(S0, (), puts(b"a")), c.Participant(S1, (), puts(key))
        commit = c.Commit(S0, 1, 2, 1, parts)
        batch = c.Batch(S1, 1, 2, 1, puts(b"a", key))
        for command in (put(1, 2, key, b"v", shard=S1), batch, commit):
            assert group.machine.passes_lock_check(command) == (key == b"free"), command
        assert group.machine.passes_lock_check(commit._replace(participants=(S2,)))


def test_a_command_is_fresh_until_its_session_records_it():
    group, _ = sole_owner()
    command = put(1, 1, b"k", b"v", shard=S1)
    assert group.machine.is_fresh(group.rows, command)

    apply_all(group, command)

    assert not group.machine.is_fresh(group.rows, command)
    assert not group.machine.is_fresh(group.rows, command._replace(session=2))


@pytest.mark.parametrize("defers", [False, True])
@in_virtual_time
async def test_a_range_delete_is_admitted_only_where_it_spares_internal_rows(defers):
    def check(level):
        group, _ = sole_owner(level)
        admission = ProposalFilter(group.machine, lambda key: S0, lambda: group.rows)
        return admission.check(c.DeleteRange(S0, 1, 1, 1, b"", b"", None, 10, defers))

    assert check(6) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (6,))
    assert check(7) is None


def test_a_shard_number_that_is_out_of_range_is_refused():
    machine = sole_owner()[0].machine

    assert machine.refusal_for(machine.nshards).code is Code.BAD_COMMAND


@pytest.mark.parametrize("state", ["serving", "arriving", "frozen", "parked", "dropped"])
def test_a_shard_counts_as_stored_until_it_is_dropped(state):
    assert (S0 in group_with_shard(state).machine.stored) == (state != "dropped")


@pytest.mark.parametrize("state", ["serving", "dropped"])
def test_only_the_rows_of_a_dropped_shard_are_garbage(state):
    group = group_with_shard(state)

    garbage = [key for key in group.rows.map if is_garbage(group.rows, key)]

    assert {parse_prefix(key)[0] for key in garbage} == ({S0} if state == "dropped" else set())


def test_the_rows_of_a_shard_without_a_record_are_garbage():
    assert is_garbage(MemoryRows(), generation_prefix(S0, 1) + b"k")
