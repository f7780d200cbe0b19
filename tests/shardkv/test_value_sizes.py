"""Overwrites values and files with sizes on both sides of each threshold that selects a code path.

Small and large values are sent, logged and stored differently. A write that crosses a threshold
must replace what the other path has stored.
"""

from random import Random

import pytest

import shardkv
from raft.disk.leveldb_options import DATA_OPTIONS
from raft.disk.records import LARGE_ENTRY_BYTES
from raft.host.rsm import ENTRY_BYTES_MAX
from shardkv import Put
from shardkv.client.bulk import CHUNK_BYTES_MAX
from shardkv.common.limits import TRANSACTION_BYTES_MAX
from shardkv.protocol.files import CHUNK_BYTES, INLINE_BYTES_MAX
from tests.support.both_clients import done, on_both_clients, read_file, write_file

THRESHOLDS = {
    "batch files": DATA_OPTIONS.batch_value_bytes,
    "large log entries": LARGE_ENTRY_BYTES,
    "chunks of bulk writes": CHUNK_BYTES_MAX,
    "log entries": ENTRY_BYTES_MAX,
    "value files": DATA_OPTIONS.large_bytes,
    "large transactions": TRANSACTION_BYTES_MAX,
}
HEADER_BYTES_MAX = 200
"""A threshold may also count a value's key and headers, which are smaller than this."""
KEYS = [b"k/a", b"k/b"]


def put(kv, items):
    for key, value in items.items():
        kv.put(key, value)


def append(kv, items):
    for key, value in items.items():
        kv.put(key, value[:-HEADER_BYTES_MAX])
        kv.append(key, value[-HEADER_BYTES_MAX:])


WRITES = {
    "put": put,
    "append": append,
    "put_many": lambda kv, items: kv.put_many(items),
    "txn": lambda kv, items: kv.txn([], [Put(*item) for item in items.items()]),
}
READS = {
    "get": lambda kv, keys: {key: kv.get(key) for key in keys},
    "get_many": lambda kv, keys: kv.get_many(keys),
    "list": lambda kv, keys: {row.key: row.value for row in kv.list("k/", values=True)},
    "snapshot": lambda kv, keys: {key: row.value for key, row in kv.snapshot(keys).items()},
    "transact": lambda kv, keys: kv.transact(lambda _: kv.get_many(keys)),
}


def check(kv, expected, step):
    for name, read in READS.items():
        found = read(kv, list(expected))
        wrong = [key for key in found | expected if found.get(key) != expected.get(key)]
        assert not wrong, f"{name} returns wrong values after {step}"


@pytest.mark.parametrize("threshold", THRESHOLDS.values(), ids=THRESHOLDS)
def test_every_read_follows_a_value_across_a_threshold(threshold, tmp_path):
    rng = Random(threshold)
    below, above = threshold - HEADER_BYTES_MAX, threshold + 1
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        for name, write in WRITES.items():
            for size in (above, below):
                expected = {key: rng.randbytes(size) for key in KEYS}
                write(kv, expected)
                check(kv, expected, f"{name} of {size} bytes")
        expected[KEYS[0]] = rng.randbytes(above)
        put(kv, expected)

    with shardkv.open(tmp_path / "store") as kv:
        check(kv, expected, "reopening")


def test_every_read_follows_values_into_and_out_of_a_batch_file(tmp_path):
    rng = Random(1)
    size = 8 * DATA_OPTIONS.batch_value_bytes
    keys = [b"k/%d" % number for number in range(2 * DATA_OPTIONS.batch_file_bytes // size)]
    expected = {}
    for new_size, step in [(1, 1), (size, 1), (1, 2), (DATA_OPTIONS.large_bytes, 9), (size, 1)]:
        items = {key: rng.randbytes(new_size) for key in keys[::step]}
        with shardkv.open(tmp_path / "store", shards=1) as kv:
            check(kv, expected, "reopening")
            WRITES["txn"](kv, items)
            expected |= items
            check(kv, expected, f"{len(items)} values of {new_size} bytes")

    assert list(tmp_path.rglob("*.batch")), "the values must be large enough for a batch file"


FILE_SIZES = [
    0,
    INLINE_BYTES_MAX + 1,
    INLINE_BYTES_MAX,
    CHUNK_BYTES,
    CHUNK_BYTES + 1,
    CHUNK_BYTES - 1,
    CHUNK_BYTES + INLINE_BYTES_MAX + 1,
    2 * CHUNK_BYTES,
    1,
]


@on_both_clients
async def test_a_file_is_replaced_by_one_of_any_size(kv):
    rng = Random(1)
    for size in FILE_SIZES:
        content = rng.randbytes(size)

        await write_file(kv, "file", content)

        assert (await done(kv.files.stat("file"))).size == size
        is_intact = await read_file(kv, "file") == content
        assert is_intact, f"a file of {size} bytes"
