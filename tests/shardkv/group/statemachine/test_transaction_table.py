"""Tests for a shard's table of prepared parts: its locks, slots, cache and rows."""

from itertools import combinations, count, permutations, product

import msgpack
import pytest

from raft.disk.overlay import LazyOverlay
from shardkv.common.limits import OUTCOMES_MAX, PARTS_MAX
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.group.statemachine.transaction_table import (
    CACHED_BYTES_MAX,
    CACHED_KEYS_MAX,
    KEEP_TTL,
    PreparedPart,
    PreparedWrite,
    TransactionTable,
    decode_commit_record,
    decode_part,
    encode_part,
)
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, TransactionId
from shardkv.protocol.range_checks import KEYS_END
from tests.support.memory_rows import MemoryRows

PREFIX = b"shard/"
RANGES = ((b"b", b"d"), (b"x", b"y"))


def txn(seq):
    return TransactionId(2, 1, seq)


def part(seq, *, reads=b"", writes=b"", value=b"v", ttl=0, is_piece=False, ranges=()):
    """Return a part. The keys in `reads` and `writes` are separated by spaces."""
    prepared = tuple(PreparedWrite(Op.PUT, key, value, 7, ttl) for key in writes.split())
    return PreparedPart(txn(seq), seq - 1, tuple(reads.split()), prepared, is_piece, ranges)


def loaded(rows):
    table = TransactionTable(PREFIX)
    table.load(rows)
    return table


def test_a_shared_read_lock_is_held_until_its_last_transaction_finishes():
    for order, restarts in product(permutations((1, 2, 3)), (False, True)):
        rows, table = MemoryRows(), TransactionTable(PREFIX)
        for seq in (1, 2, 3):
            table.add_part(rows, part(seq, reads=b"x y"))

        for seq in order:
            table = loaded(rows) if restarts else table
            table.pop_part(rows, txn(seq))

            for key in (b"x", b"y"):
                is_held = seq != order[-1]
                assert table.is_locked(key) == is_held, (order, seq, key)
                assert table.has_conflict((), [BatchWrite(Op.PUT, key)]) == is_held


def test_a_range_lock_covers_its_start_and_not_its_end():
    table = TransactionTable(PREFIX)
    table.add_part(MemoryRows(), part(1, ranges=RANGES))
    keys = (b"a", b"b", b"c", b"d", b"e")

    assert [key for key in keys if table.is_locked(key)] == [b"b", b"c"]
    for start, end in combinations(keys, 2):
        overlaps = any(start <= key < end for key in (b"b", b"c"))
        assert table.has_range_lock_on([(start, end)], txn(2)) == overlaps, (start, end)
        assert not table.has_range_lock_on([(start, end)], txn(1)), (start, end)


def test_a_part_locks_the_entries_of_all_of_its_records_until_it_is_finished():
    rows, table, prepared = MemoryRows(), TransactionTable(PREFIX), part(1, writes=b"a b")
    table.add_part(rows, prepared)

    table.lock_entries(prepared, {b"a": [b"entry of a"], b"b": [b"entry of b"]})

    assert table.is_locked(b"entry of a") and table.is_locked(b"entry of b")
    table.pop_part(rows, prepared.id)
    assert table.write_locks == {}


def test_a_range_without_an_end_is_stored_without_the_long_key_that_stands_for_it():
    prepared = part(1, ranges=((b"a", KEYS_END),))

    assert KEYS_END not in encode_part(prepared)
    assert decode_part(b"key", encode_part(prepared)) == prepared


def test_only_two_checks_of_a_key_are_compatible():
    table = TransactionTable(PREFIX)
    table.add_part(MemoryRows(), part(1, reads=b"both read", writes=b"both written"))

    for key, order in product((b"free", b"read", b"written", b"both"), (1, -1)):
        keys = (key, b"other")[::order]
        checks = [Check(CheckKind.VERSION, each, 0) for each in keys]
        writes = [BatchWrite(Op.PUT, each) for each in keys]

        assert table.has_conflict(checks, ()) == (key in (b"written", b"both")), keys
        assert table.has_conflict((), writes) == (key != b"free"), keys


PARTS = (
    part(1, reads=b"x y", writes=b"e e", ttl=KEEP_TTL),
    part(2, reads=b"f y", writes=b"f g", value=bytes(CACHED_BYTES_MAX), ttl=1),
    # The pieces are listed in the order of their smallest keys.
    part(3, reads=b"y", writes=b"z a", is_piece=True),
    part(3, reads=b"b", writes=b"d", is_piece=True),
    part(3, writes=b"c", ttl=5000, is_piece=True),
)
KEYS = b"a b c d e f g x y z".split()


def assert_holds_exactly(table, rows, slots):
    """Compare a table and its rows with `slots`, which maps the expected parts to their slots."""
    written = {write.key for each in slots for write in each.writes}
    checked = {key for each in slots for key in each.checked}
    assert set(table.write_locks) == written
    assert set(filter(table.is_locked, KEYS)) == written | checked
    assert table.parts == {each.id: each.home_floor for each in slots}
    assert set(table.pieces) == {each.id for each in slots if each.is_piece}
    assert table.with_ttl == {each.id for each in slots if each.writes[0].ttl > 0}
    assert rows.map == {PREFIX + b"p\0%c" % slot: each.encode() for each, slot in slots.items()}


def run_steps(steps):
    """Prepare each part, or finish its transaction if it is prepared. None is a restart."""
    rows, table, slots = MemoryRows(), TransactionTable(PREFIX), {}

    def finish(id_):
        first = next(each for each in PARTS if each in slots and each.id == id_)
        assert table.pop_part(rows, id_) == first
        del slots[first]

    for step in steps:
        if step is None:
            table = loaded(rows)
        elif step in slots:
            finish(step.id)
        else:
            table.add_part(rows, step)
            slots[step] = next(slot for slot in count() if slot not in slots.values())
    assert_holds_exactly(table, rows, slots)
    for each in list(slots):
        finish(each.id)
        assert_holds_exactly(table, rows, slots)
    assert table.pop_part(rows, txn(1)) is None


def test_locks_and_rows_match_the_parts_after_any_prepares_finishes_and_restarts():
    choices = dict(enumerate(PARTS)) | {"restart": None}
    for names in product(range(len(PARTS)), choices, choices, choices):
        try:
            run_steps([choices[name] for name in names])
        except Exception as error:
            error.add_note(f"steps: {names}")
            raise


def test_loading_discards_everything_that_the_rows_do_not_contain():
    old, table = MemoryRows(), TransactionTable(PREFIX)
    for each in PARTS:
        table.add_part(old, each)
    table.record_commit(old, txn(8), (0,))
    rows, replacement = MemoryRows(), part(1, writes=b"a")
    TransactionTable(PREFIX).add_part(rows, replacement)

    table.load(rows)

    table.add_part(rows, PARTS[1])
    assert_holds_exactly(table, rows, {replacement: 0, PARTS[1]: 1})
    assert table.pop_part(rows, txn(1)) == replacement
    table.record_commit(rows, txn(9), (1,))
    assert table.commit_records == {txn(9): (1,)}
    assert PREFIX + b"o\0\0" in rows.map


def test_only_pieces_share_a_transaction_id():
    for holds_piece, adds_piece in product((False, True), repeat=2):
        table = TransactionTable(PREFIX)
        table.add_part(MemoryRows(), part(1, writes=b"a", is_piece=holds_piece))

        assert table.can_add_part(txn(1), adds_piece) == (holds_piece and adds_piece)
        assert table.can_add_part(txn(2), adds_piece)


def test_each_piece_counts_toward_the_limit_also_after_a_restart():
    rows, table = MemoryRows(), TransactionTable(PREFIX)
    for number in range(PARTS_MAX):
        assert table.can_add_part(txn(1), True)
        table.add_part(rows, part(1, writes=b"%d" % number, is_piece=True))

    assert not table.can_add_part(txn(1), True)
    assert not loaded(rows).can_add_part(txn(2), False)
    table.pop_part(rows, txn(1))
    assert table.can_add_part(txn(2), False)


def test_a_full_table_of_commit_records_survives_a_restart():
    rows, table = MemoryRows(), TransactionTable(PREFIX)
    records = {txn(seq): (0, seq) for seq in range(1, OUTCOMES_MAX + 1)}
    for id_, participants in records.items():
        assert table.can_record_commit
        table.record_commit(rows, id_, participants)

    table = loaded(rows)

    assert table.commit_records == records and not table.can_record_commit
    table.forget_commit(rows, txn(300))
    table.record_commit(rows, txn(5000), (1,))
    assert set(loaded(rows).commit_records) == set(records) - {txn(300)} | {txn(5000)}


def test_only_a_small_part_is_kept_in_memory_and_encoded_lazily():
    keys = b" ".join(b"%d" % number for number in range(CACHED_KEYS_MAX - 1))
    value = bytes(CACHED_BYTES_MAX // 2 - 2)
    for name, each, is_cached in (
        ("most keys", part(1, reads=keys, writes=b"a"), True),
        ("too many keys", part(1, reads=keys, writes=b"a b"), False),
        ("most bytes", part(1, reads=b"a b", writes=b"c d", value=value), True),
        ("too many bytes", part(1, reads=b"a bb", writes=b"c d", value=value), False),
        ("too many keys and ranges", part(1, reads=keys, ranges=RANGES), False),
        ("most bytes with ranges", part(1, writes=b"c d", value=value[1:], ranges=RANGES), True),
        ("too many bytes with ranges", part(1, writes=b"c d", value=value, ranges=RANGES), False),
        ("piece", part(1, writes=b"a", is_piece=True), False),
    ):
        rows, table = LazyOverlay(MemoryRows()), TransactionTable(PREFIX)
        table.add_part(rows, each)
        ((_, row),) = rows.writes()

        popped = table.pop_part(rows, each.id)

        assert popped == each, name
        assert (popped is each, row is each) == (is_cached, is_cached), name


def test_a_finished_part_leaves_the_cache():
    rows, table = MemoryRows(), TransactionTable(PREFIX)
    for value in (b"small", bytes(CACHED_BYTES_MAX)):
        table.add_part(rows, part(1, writes=b"a", value=value))

        assert table.pop_part(rows, txn(1)).writes[0].value == value


def test_a_missing_or_malformed_row_is_reported_as_damaged():
    table = TransactionTable(PREFIX)
    table.add_part(MemoryRows(), part(1, writes=b"a", is_piece=True))
    with pytest.raises(RowDamaged):
        table.pop_part(MemoryRows(), txn(1))

    for decode, newest, fields in (
        (decode_part, 2, [txn(1), 1, [], []]),
        (decode_commit_record, 1, [txn(1), [0]]),
    ):
        assert decode(b"key", msgpack.packb([newest, *fields]))[0] == txn(1)
        for damaged in (7, [0, *fields], [newest + 1, *fields], [1, *fields, 0], [1, *fields[1:]]):
            with pytest.raises(RowDamaged):
                decode(b"key", msgpack.packb(damaged))
