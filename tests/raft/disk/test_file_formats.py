"""Tests that our readers and writers of LevelDB's files agree with LevelDB, and find splits."""

import asyncio
import os
import re
from contextlib import closing
from random import Random

import pytest

from raft.disk.file_formats.encoding import PUT, BadFormat, InternalKey
from raft.disk.file_formats.log_format import decode_records, encode_record
from raft.disk.file_formats.manifest import TableEntry, Version, decode_manifest, read_version
from raft.disk.file_formats.table import decompress
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_files import BLOCK_BYTES, set_wal_aside
from raft.disk.leveldb_options import DATA_OPTIONS
from raft.errors import DataUnusable
from shardkv.upgrade import splits
from shardkv.upgrade.splits import find_splits, read_states, repair_splits

FLUSH = {"start": b"\xff", "stop": b"\xff"}


def write_versions(path, seed, compression=None):
    """Leave several versions of some keys in several tables, and return the state of each key."""
    rng, model = Random(seed), {}
    keys = [rng.randbytes(rng.choice([1, 2, 9, 300])).lstrip(b"\xff") for _ in range(60)]
    db = binding().open_database(
        str(path), create_if_missing=True, block_size=1024, compression=compression
    )
    with closing(db):
        for _ in range(4):
            for key in rng.choices(keys, k=50):
                values = [None, None, b"", rng.randbytes(90), rng.randbytes(5) * 99]
                model[key] = rng.choice(values)
                db.delete(key) if model[key] is None else db.put(key, model[key])
            db.compact_range(**FLUSH)
    return model


@pytest.mark.parametrize("compression", [None, "snappy"])
@pytest.mark.parametrize("seed", range(3))
def test_tables_yield_the_state_that_leveldb_reads(tmp_path, seed, compression):
    model = write_versions(tmp_path, seed, compression)
    absent = {key + b"\0absent" for key in model}

    version = read_version(tmp_path)

    assert read_states(tmp_path, version, {*model, *absent}) == model
    with closing(binding().open_database(str(tmp_path))) as db:
        listed = re.findall(rb"\n (\d+):(\d+)\[", db.get_property(b"leveldb.sstables"))
    assert len(listed) > 1
    assert {(table.number, table.size) for table in version.tables.values()} == {
        (int(number), int(size)) for number, size in listed
    }


def test_manifest_forgets_compacted_tables(tmp_path):
    write_versions(tmp_path, 1)
    with closing(binding().open_database(str(tmp_path))) as db:
        db.compact_range(start=b"", stop=b"\xff")

    numbers = [table.number for table in read_version(tmp_path).tables.values()]

    assert numbers == [int(file.stem) for file in tmp_path.glob("*.ldb")]


@pytest.mark.parametrize("size", [1, BLOCK_BYTES - 7, BLOCK_BYTES - 6, 3 * BLOCK_BYTES])
def test_record_is_read_back_unless_it_is_cut_short(size):
    payload = Random(size).randbytes(size)
    content = encode_record(payload)

    assert list(decode_records(content)) == [payload]
    assert list(decode_records(content + bytes(BLOCK_BYTES))) == [payload]
    assert list(decode_records(content[:-1])) == []


@pytest.mark.parametrize(
    ("compressed", "expected"),
    [
        (b"\x06\x04ab\x01\x02", b"ababab"),
        (b"\x05\x04ab\x0a\x02\x00", b"ababa"),
        (b"\x03\x04ab\x03\x02\x00\x00\x00", b"aba"),
        (b"\x3d\xf0\x3c" + b"x" * 61, b"x" * 61),
    ],
)
def test_every_kind_of_snappy_element_is_decoded(compressed, expected):
    assert decompress(compressed) == expected


@pytest.mark.parametrize("compressed", [b"\x06\x04ab\x01\x03", b"\x03\x04ab", b"\x02\x04a"])
def test_invalid_snappy_block_is_rejected(compressed):
    with pytest.raises(BadFormat):
        decompress(compressed)


def test_manifest_with_an_unknown_field_is_rejected():
    with pytest.raises(BadFormat, match="unknown tag 8"):
        decode_manifest(encode_record(b"\x08\x00"))


def test_split_is_a_key_in_adjacent_tables_of_one_level():
    layout = [
        (0, (b"a", 90), (b"b", 91)),
        (0, (b"b", 80), (b"c", 81)),
        (1, (b"e", 5), (b"g", 9)),
        (1, (b"e", 7), (b"e", 6)),
        (1, (b"d", 9), (b"e", 8)),
        (1, (b"h", 9), (b"i", 9)),
        (2, (b"i", 3), (b"k", 4)),
        (2, (b"k", 2), (b"l", 2)),
    ]
    version = Version()
    for number, (level, first, last) in enumerate(layout):
        bounds = InternalKey(*first, PUT), InternalKey(*last, PUT)
        version.tables[level, number] = TableEntry(level, number, 100, *bounds)

    assert find_splits(version) == {b"e", b"k"}


def reopen(path):
    repair_splits(path, DATA_OPTIONS)

    async def main():
        disk = LevelDB.open(path, trust_log=False)
        found = dict(disk.range(b"", b"\xff"))
        await disk.close()
        return found

    return asyncio.run(main())


@pytest.fixture
def repaired_keys(monkeypatch):
    """Treat the keys that the test adds to the result as split."""
    keys = set()
    monkeypatch.setattr(splits, "find_splits", lambda _: keys)
    return keys


def test_repair_writes_newer_versions_and_changes_no_row(tmp_path, repaired_keys):
    model = write_versions(tmp_path, 1)
    with closing(binding().open_database(str(tmp_path))) as db:
        model[b"longer than a block"] = os.urandom(2 * BLOCK_BYTES)
        db.put(b"longer than a block", model[b"longer than a block"])
        db.compact_range(**FLUSH)
        db.put(b"longer than a block", b"never flushed")
    repaired_keys.update(model)
    before = read_version(tmp_path)

    assert reopen(tmp_path) == {key: value for key, value in model.items() if value is not None}

    assert read_version(tmp_path).last_sequence == before.last_sequence + len(model)


@pytest.mark.parametrize("damage", ["flip", "truncate", "delete"])
def test_database_is_not_opened_if_a_split_key_cannot_be_read(tmp_path, repaired_keys, damage):
    repaired_keys.update(write_versions(tmp_path, 1))
    set_wal_aside(tmp_path)
    table, current = min(tmp_path.glob("*.ldb")), (tmp_path / "CURRENT").read_text()
    content = table.read_bytes()
    table.unlink()
    if damage != "delete":
        table.write_bytes(content[:-9] if damage == "truncate" else b"\x01" + content[1:])

    with pytest.raises(DataUnusable, match=table.name):
        reopen(tmp_path)

    assert (tmp_path / "CURRENT").read_text() == current
