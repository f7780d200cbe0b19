"""Counts and size scans give the same results on LevelDB as in memory, and read few values."""

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from raft.disk.leveldb import DATA_OPTIONS
from raft.errors import UnreadableValue
from shardkv.group.server import listing, size_scan
from shardkv.protocol.files import HEAD, INLINE_BYTES_MAX, Head
from shardkv.protocol.list_pages import ListReply
from shardkv.protocol.redis_segments import INFIX
from shardkv.protocol.usage import ScanOptions, ScanReply
from tests.support.batch_files import batch_files, database, flip_bit
from tests.support.listing_replies import list_request
from tests.support.stores import S0, A, Group, configures, put

PLAIN = {b"doc/%03d" % number: Random(number).randbytes(4000) for number in range(100)}
SEGMENT_LIKE = {b"{a}%b%016x/1" % (INFIX, number): bytes(4000) for number in range(100)}


def inline_file(size: int) -> bytes:
    return Head("f" * 32, size, 2**19, bytes(16), 2**62, b"x" * size).encode()


def compare(
    tmp_path: Path, values: Mapping[bytes, bytes], check: Callable[[Any, Any], None]
) -> None:
    """Call `check` with two servers that have these values, in memory and in LevelDB."""
    group = Group(A)
    for configure in configures([A] * 4):
        group.apply(configure)
    session = group.open()
    for seq, (key, value) in enumerate(values.items(), 1):
        group.apply(put(session, seq, key, value, floor=seq))

    def server(reader: object) -> Any:
        store = SimpleNamespace(reader=reader)
        replica = SimpleNamespace(age=0.0, applied=group.index, store=store)
        return SimpleNamespace(machine=group.machine, replica=replica, routing=lambda key: 0)

    async def main() -> None:
        async with database(tmp_path, group.rows.map, options=DATA_OPTIONS) as disk:
            assert batch_files(disk.path)
        async with database(tmp_path, options=DATA_OPTIONS) as disk:  # as a data database
            check(server(group.rows), server(disk))

    asyncio.run(main())


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The length of each read from a value file."""
    lengths: list[int] = []
    pread = os.pread

    def counting(descriptor: int, length: int, offset: int) -> bytes:
        lengths.append(length)
        return pread(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", counting)
    return lengths


def count_steps(server: Any) -> Iterator[ListReply]:
    after = None
    while True:
        step = listing.count_keys(server, list_request(A, after=after))
        yield step
        if (after := step.cursor) is None:
            return


def scan(server: Any) -> ScanReply:
    return size_scan.scan_step(server, ScanOptions(b"", b"/", 1, 100), [(S0, b"")])


def test_a_count_reads_no_value_of_an_ordinary_key(
    tmp_path: Path, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "COUNT_KEYS_MAX", 40)

    def check(memory: Any, disk: Any) -> None:
        reads.clear()
        steps = list(count_steps(disk))
        assert steps == list(count_steps(memory))
        assert [step.counted for step in steps] == [40, 40, 21]
        assert not reads

    compare(tmp_path, PLAIN | {b"large": bytes(200_000)}, check)


def test_the_values_that_a_count_must_examine_are_charged_to_its_step(
    tmp_path: Path, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "SCAN_BYTES_MAX", 50_000)

    def check(_: Any, disk: Any) -> None:
        keys, others = 0, []
        reads.clear()
        for step in count_steps(disk):
            assert sum(reads) < 60_000
            reads.clear()
            keys += step.counted
            others += step.keys
        assert (keys, others) == (len(PLAIN), list(SEGMENT_LIKE))

    compare(tmp_path, PLAIN | SEGMENT_LIKE, check)


def test_a_size_scan_reads_a_few_bytes_of_a_value_and_nothing_of_a_long_one(
    tmp_path: Path, reads: list[int]
) -> None:
    def check(memory: Any, disk: Any) -> None:
        reads.clear()
        assert scan(disk) == scan(memory)
        assert reads == [len(HEAD)] * len(PLAIN)

    compare(tmp_path, PLAIN | {b"long": bytes(20_000), b"own file": bytes(200_000)}, check)


def test_a_size_scan_finds_the_files_in_batch_files(tmp_path: Path) -> None:
    sizes = {b"file/%d" % size: size for size in (0, 900, 1000, 4000, INLINE_BYTES_MAX)}
    files = {key: inline_file(size) for key, size in sizes.items()}

    def check(memory: Any, disk: Any) -> None:
        reply = scan(disk)
        assert reply == scan(memory)
        assert (b"file/", len(files), sum(sizes.values()) + sum(map(len, files))) in reply.prefixes

    compare(tmp_path, PLAIN | files | {b"invalid": HEAD + bytes(4000)}, check)


def test_a_size_scan_charges_a_page_for_each_value_that_it_touches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(size_scan, "STEP_BYTES_MAX", 10 * size_scan.MARKER_COST_BYTES)

    def check(_: Any, disk: Any) -> None:
        assert scan(disk).shards[0].keys == 10

    compare(tmp_path, PLAIN, check)


def test_a_size_scan_does_not_use_a_damaged_head(tmp_path: Path) -> None:
    def check(_: Any, disk: Any) -> None:
        (file,) = batch_files(disk.replica.store.reader.path)
        flip_bit(file, file.read_bytes().index(b"x" * 100))
        with pytest.raises(UnreadableValue, match="checksum"):
            scan(disk)

    compare(tmp_path, PLAIN | {b"file": inline_file(4000)}, check)
