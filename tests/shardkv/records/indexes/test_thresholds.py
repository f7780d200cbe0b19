"""Runs indexed writes with sizes on both sides of each threshold that selects a code path."""

import json
from itertools import product

import pytest

import shardkv
from shardkv import Put, UniqueViolation
from shardkv.client.bulk import CHUNK_BYTES_MAX
from shardkv.client.indexes.unique import LOOKUPS_AT_ONCE
from shardkv.common.limits import TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from shardkv.group.statemachine.indexes import PARSED_ROW_BYTES_MAX
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES
from shardkv.protocol.index_terms import TEXT_BYTES_MAX
from shardkv.protocol.indexes import ENTRY, REVERSE
from shardkv.records.indexes.builds import FIRST_STEP_KEYS

KEY = "r/a"
VALUE_SIZES = {
    "reverse rows": PARSED_ROW_BYTES_MAX - ROW_OVERHEAD_BYTES,
    "chunks": CHUNK_BYTES_MAX - len(KEY),
    "pieces": TRANSACTION_BYTES_MAX - len(KEY),
}
COUNTS = {
    "first step": FIRST_STEP_KEYS,
    "lookups": LOOKUPS_AT_ONCE,
    "one command": TRANSACTION_OPERATIONS_MAX // 3,  # A new value also checks and writes a guard.
}


def around(threshold):
    return [threshold - 1, threshold, threshold + 1]


def record(x, size=0):
    return json.dumps({"x": x}).ljust(size)


@pytest.fixture
def kv():
    with shardkv.open(":memory:", shards=1) as store:
        yield store


def check(kv, expected):
    """Check that the index has exactly one entry for each record, and finds it by its value."""
    view = kv.view("r/")
    assert len([*kv.list(ENTRY)]) == len(expected)
    assert len([*kv.list(REVERSE)]) <= len(expected)
    for key, x in expected.items():
        assert ["r/" + name for name in view.where(x=x).keys()] == [key]  # noqa: SIM118


@pytest.mark.long_except("reverse rows")
@pytest.mark.parametrize("threshold", VALUE_SIZES.values(), ids=VALUE_SIZES)
def test_entries_follow_a_record_of_any_size(kv, threshold):
    view = kv.view("r/")
    for before, after in product(around(threshold), repeat=2):
        kv.put(KEY, record(1, before))
        view.create_index("x", unique=True)
        check(kv, {KEY: 1})
        kv.put_many({KEY: record(2, after), "r/b": record(4)})
        kv.put("r/b", record(1))
        check(kv, {KEY: 2, "r/b": 1})
        kv.txn([], [Put(KEY, record(1, before)), shardkv.Delete("r/b")])
        kv.append(KEY, " ")
        check(kv, {KEY: 1})
        kv.put(KEY, record(3, after))
        kv.delete(KEY)
        check(kv, {})
        view.drop_index("x", unique=True)


@pytest.mark.parametrize("length", around(TEXT_BYTES_MAX))
def test_texts_and_keys_that_differ_in_their_last_byte_stay_distinct(kv, length):
    kv.view("r/").create_index("x", unique=True)
    texts = [last.rjust(length, "t") for last in "ab"]
    kv.put_many({"r/" + text: record(text) for text in texts})
    check(kv, {"r/" + text: text for text in texts})

    kv.put_many({"r/" + text: record(None) for text in texts})
    assert sorted(kv.view("r/").where(x=None).keys()) == texts


@pytest.mark.long_except("16", "17")
@pytest.mark.parametrize("count", sorted({n for each in COUNTS.values() for n in around(each)}))
def test_any_number_of_records_is_indexed_and_verified(kv, count):
    def puts(first):
        return [Put(f"r/{at:03}", record(first + at)) for at in range(count)]

    kv.txn([], puts(0))
    kv.view("r/").create_index("x", unique=True)
    kv.txn([], puts(1))
    kv.put("r/other", record(0))
    with pytest.raises(UniqueViolation):
        kv.txn([], puts(0))

    check(kv, {"r/other": 0} | {f"r/{at:03}": 1 + at for at in range(count)})
